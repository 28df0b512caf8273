// Prints the value of each change. The arguments are a package with an EventSource, and a URL.
const library = require(process.argv[2]);
const source = new (library.EventSource ?? library)(process.argv[3]);
source.onmessage = (event) => JSON.parse(event.data).changes.forEach((it) => console.log(it.value));
source.onerror = () => {};
// The pipe closes when the test ends.
process.stdin.on("end", () => process.exit()).resume();
