// Prints the value of each change. The arguments are a package with an EventSource, and a URL.
const library = require(process.argv[2]);
const source = new (library.EventSource ?? library)(process.argv[3]);
source.onmessage = (event) => JSON.parse(event.data).changes.forEach((it) => console.log(it.value));
// A test that fails shows these. Version 5 does not pass the node's error events to `onerror`.
source.addEventListener("error", (error) => console.error(...process.argv.slice(2), error.data ?? error.message));
// The pipe closes when the test ends.
process.stdin.on("end", () => process.exit()).resume();
