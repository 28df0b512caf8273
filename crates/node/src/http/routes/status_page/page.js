"use strict";
// The page polls only this node, every two seconds while the page is visible. It inserts all data
// as text, never as HTML.

const POLL_MS = 2000;
const HISTORY_POINTS = 150; // samples in the charts: five minutes
const COUNT_MS = 60000; // between two counts of the keys, each of which reads them all
const DAMAGED = "the state machine is damaged"; // how the node's messages about corruption begin
const TOKEN = "aspen-token";

const $ = (id) => document.getElementById(id);
const element = (name, text, className) => {
  const made = document.createElement(name);
  if (text !== undefined && text !== null) made.textContent = text;
  if (className) made.className = className;
  return made;
};

// ---- How numbers are shown

// A response's JSON. An integer above 2^53 stays text, because a number would round it.
const json = async (response) =>
  JSON.parse(await response.text(), (_, parsed, context) => (typeof parsed === "number" && parsed > Number.MAX_SAFE_INTEGER ? (context?.source ?? parsed) : parsed));

const whole = new Intl.NumberFormat("en");
const count = (n) => (n === null || n === undefined ? "none" : whole.format(n));
const short = (n) =>
  n >= 1e6 ? (n / 1e6).toFixed(1) + " M" : n >= 1e4 ? (n / 1e3).toFixed(1) + " k" : n >= 10 ? n.toFixed(0) : Number(n.toFixed(1)).toString();
const bytes = (n) => {
  if (n === null || n === undefined) return "none";
  for (const [unit, size] of [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]]) {
    if (n >= size) return (n / size).toFixed(1) + " " + unit;
  }
  return whole.format(n) + " B";
};
const time = (seconds) => {
  if (seconds < 1) return Math.round(seconds * 1000) + " ms";
  if (seconds < 60) return seconds.toFixed(seconds < 10 ? 1 : 0) + " s";
  const [days, hours, minutes] = [Math.floor(seconds / 86400), Math.floor(seconds / 3600) % 24, Math.floor(seconds / 60) % 60];
  return days ? days + " d " + hours + " h" : hours ? hours + " h " + minutes + " min" : minutes + " min";
};
const latency = (seconds) => (seconds < 0.01 ? (seconds * 1000).toFixed(2) + " ms" : time(seconds));
const share = (part, all) => {
  const percent = (100 * part) / all;
  return (percent === 0 ? "0" : percent < 0.1 ? "under 0.1" : percent.toFixed(percent < 10 ? 1 : 0)) + " %";
};
const left = (seconds) => (seconds === null || seconds === undefined ? "" : seconds < 10 ? "a few seconds left" : "about " + time(seconds) + " left");
const moment = (text) => text.replace("T", " ").replace(/\.\d+/, "").replace(/Z$/, " UTC");

// ---- What is shown

function facts(list, pairs) {
  list.replaceChildren(...pairs.flatMap(([name, value]) => [element("dt", name), value instanceof Node ? value : element("dd", value)]));
}

// A command whose line breaks between its words, and not after the dashes of an option.
function command(text) {
  const made = element("code");
  made.append(...text.split(/( )/).map((word) => (word === " " ? word : element("span", word))));
  return made;
}

// Text with commands between backticks, as the node writes them too.
function richText(name, text, className) {
  const made = element(name, null, className);
  made.append(...text.split("`").map((part, place) => (place % 2 ? command(part) : part)));
  return made;
}

const GRADES = { healthy: "good", migrating: "warn", degraded: "warn", unhealthy: "bad", corrupt: "bad" };

function badges(...all) {
  $("badges").replaceChildren(...all.map(([text, grade]) => element("span", text, "badge " + (grade || ""))));
}

let nodeSeconds = 0; // the time of the last answer by the node's clock: the browser's may be wrong

// Updated only when the text changes, so that a screen reader does not repeat it every two seconds.
let shownNotices = "";
function notices(all) {
  const text = JSON.stringify(all);
  if (text === shownNotices) return;
  shownNotices = text;
  $("notices").replaceChildren(...all.map(([words, grade]) => richText("p", words, "notice " + (grade || ""))));
}

function show(what) {
  for (const id of ["login", "migrating", "serving"]) $(id).hidden = id !== what;
  // A link cannot carry a token.
  $("closed-links").hidden = what === "login" || sessionStorage.getItem(TOKEN) !== null;
}

// Fills a table. Where there is no room for its head, each cell has its column's name beside it.
function rows(table, all) {
  const columns = [...$(table).tHead.rows[0].cells];
  $(table).tBodies[0].replaceChildren(...all.map((cells) => {
    const row = element("tr");
    row.append(...cells.map((cell, place) => {
      const made = cell instanceof Node ? cell : element("td", cell, columns[place].className);
      made.dataset.name = columns[place].textContent;
      return made;
    }));
    return row;
  }));
}

// The age of the newest backup, as far as this node and the members that answered know.
function lastBackup(status, samples) {
  const kept = [[value(samples, "aspen_last_backup_timestamp_seconds") || 0, ""]];
  for (const { id, condition } of status.members) {
    if (id !== status.node_id && condition && condition.last_backup) kept.push([condition.last_backup, ", of node " + id]);
  }
  const [at, whose] = kept.reduce((newest, one) => (one[0] > newest[0] ? one : newest));
  return at ? time(Math.max(1, nodeSeconds - at)) + " ago" + whose : element("dd", "none known", "warn");
}

function lastScrub(scrub) {
  if (!scrub) return "none yet";
  const when = time(Math.max(0, nodeSeconds - scrub.ended_at)) + " ago";
  return scrub.damage ? element("dd", "failed, " + when, "bad") : when;
}

// A node that takes no part has no role in its cluster, whatever Raft calls it.
const roleOf = (status) => (MEMBERSHIP_ADVICE[status.membership] ? status.membership : status.role);

function node(status, samples) {
  $("name").textContent = "node " + status.node_id;
  document.title = "Aspen node " + status.node_id + ": " + roleOf(status);
  const { seconds, total, failed } = status.requests;
  const repair = !status.integrity.damage && status.integrity.history.last_repair;
  facts($("node"), [
    ["Version", status.version],
    ["Uptime", time(status.uptime_seconds)],
    ["Node ID", count(status.node_id)],
    ["Cluster ID", element("dd", status.cluster_id || "none yet", "id")],
    ["Address", location.host],
    ["Last backup", lastBackup(status, samples)],
    ["Last scrub", lastScrub(status.integrity.last_scrub)],
    ...(repair ? [["Last repair of corruption", time(Math.max(0, nodeSeconds - repair.ended_at)) + " ago: " + repair.how]] : []),
    ["Connections", count(value(samples, "aspen_http_connections")) + " of " + count(value(samples, "aspen_http_connections_limit"))],
    ["Error rate, last " + time(seconds), total ? share(failed, total) + " of " + count(total) : "no reads or writes"],
    ...(samples.get("aspen_tls_certificate_expiry_timestamp_seconds") || []).map((end) => {
      const left = end.value - nodeSeconds;
      return ["Certificate, " + end.labels.listener, left > 0 ? "expires in " + time(left) : "has expired"];
    }),
  ]);
  const leader = status.leader === null ? "none known" : status.leader === status.node_id ? "this node" : "node " + status.leader;
  facts($("raft"), [
    ["Role", roleOf(status)],
    ["Leader", leader],
    ["Term", count(status.term)],
    ["Last log entry", count(status.last_log_index)],
    ["Committed", count(status.committed)],
    ["Applied", count(status.last_applied)],
    ["Not yet applied", count(status.lag)],
    ...(status.quorum_age_ms === null ? [] : [["Confirmed by a quorum", time(status.quorum_age_ms / 1000) + " ago"]]),
  ]);
}

// The last count of the keys, and the entry at which it was made.
let counted = { at: -Infinity };

async function statusWithRareCount() {
  const isDue = performance.now() - counted.at >= COUNT_MS;
  const status = await json(await request(isDue ? "/status?keys" : "/status"));
  if (isDue && status.storage) counted = { at: performance.now(), keys: status.storage.keys, applied: status.last_applied };
  return status;
}

function disk(status, samples) {
  const isCountOld = counted.applied !== status.last_applied;
  const free = value(samples, "aspen_disk_free_bytes");
  const size = value(samples, "aspen_disk_size_bytes");
  const sync = mean(samples, "aspen_log_sync_duration_seconds");
  facts($("disk"), [
    ["Keys", counted.keys === undefined ? "not known" : count(counted.keys) + (isCountOld ? " (" + time((performance.now() - counted.at) / 1000) + " ago)" : "")],
    ["Directory", status.storage.data_dir],
    ["Backend", status.storage.backend],
    ["Database", bytes(status.storage.database_bytes)],
    ["Write-ahead log", bytes(status.storage.wal_bytes)],
    ["Raft log", bytes(status.storage.log_bytes)],
    ...(free === null ? [] : [["Free disk space", bytes(free) + " of " + bytes(size)]]),
    ...(sync === null ? [] : [["Raft log fsync, mean", latency(sync)]]),
  ]);
}

// Another node's own page; only an address goes into the link, and only as http.
function memberLink(member) {
  const cell = element("td", "node " + member.id);
  if (typeof member.http === "string" && member.http && !/[^\w.:[\]-]/.test(member.http)) {
    const link = element("a", "node " + member.id);
    link.href = location.protocol + "//" + member.http + "/";
    cell.replaceChildren(link);
  }
  return cell;
}

/**
 * A cell whose line may break before the port, but not inside it.
 * @param {string} address
 */
function addressCell(address) {
  const port = address.lastIndexOf(":");
  const [cell, words] = [element("td"), element("span", address.slice(0, port))];
  words.append(element("span", address.slice(port), "whole"));
  cell.append(words);
  return cell;
}

// The members as the leader describes them, with what each reports about itself; null where only the
// admin token shows it.
let closed = false;
async function allMembers() {
  if (closed) return null;
  try {
    const answer = await request("/admin/members");
    return answer.ok ? (await json(answer)).members : null;
  } catch (error) {
    if (!(error instanceof Unauthorized)) throw error;
    closed = true;
    return null;
  }
}

// How many more voters may fail; empty if that is unknown, or quorum is lost.
function tolerance(members) {
  const voters = members.filter((member) => member.voter);
  if (voters.length < 2 || voters.some((member) => member.reachable === undefined || member.reachable === null)) return "";
  const spare = voters.filter((member) => member.reachable).length - Math.floor(voters.length / 2) - 1;
  if (spare === 0) return "If one more voter fails, nothing can be written.";
  return spare > 0 ? "The cluster can lose " + spare + (spare > 1 ? " voters" : " voter") + " and still serve." : "";
}

// Whether a member is up: the text of the badge, its grade, and details.
function memberState(member, here) {
  const { reachable, last_heard_ms, migrating } = member;
  if (migrating) return ["migrating", "warn", [migrating.percent + " %", left(migrating.seconds_left)].filter(Boolean).join(", ")];
  if (reachable || here) return ["up", "good", ""];
  if (reachable !== false) return ["not known", "", ""];
  return last_heard_ms === null ? ["not heard by this leader", "bad", ""] : ["absent", "bad", "for " + time(last_heard_ms / 1000)];
}

function members(status, all) {
  $("members").parentElement.hidden = status.members.length === 0;
  rows("members", status.members.map((member) => {
    const role = (member.id === status.leader ? "leader, " : "") + (member.voter ? "voter" : "learner");
    const here = member.id === status.node_id;
    const name = here ? element("td", "node " + member.id + " (this one)") : memberLink(member);
    const known = (value, show) => (value === undefined || value === null ? "not known" : show(value));
    const never = member.reachable === false && member.last_heard_ms === null;
    const contact = never ? "not since the election" : known(member.last_heard_ms, (ms) => time(ms / 1000) + " ago");
    const { version, last_applied, disk_free_bytes } = member.condition || {};
    const [word, grade, more] = memberState(member, here);
    const [up, words] = [element("td"), element("span")];
    words.append(element("span", word, "badge " + grade), more && " " + more);
    up.append(words);
    return [name, up, role, known(version, String), addressCell(member.address), element("td", contact, member.reachable === false ? "silent" : ""), known(last_applied, count), known(member.lag, count), known(disk_free_bytes, bytes)];
  }));
  const others = !all && status.members.length > 1 && status.role !== "leader" && status.leader !== null;
  $("members-note").textContent = others ? "The lag and the reachability of members are known to the leader, node " + status.leader + "." : tolerance(status.members);
}

const LEVELS = { error: "bad", warn: "warn" };

// The latest log messages. One that is about a present problem leaves the details to the notice.
function events(latest, problems) {
  const headlines = problems.map((problem) => problem.split(/: | \(/)[0]);
  $("events").parentElement.hidden = latest.length === 0;
  rows("events", latest.map(({ at, level, message }) => {
    const repeated = headlines.find((headline) => message.includes(headline));
    const cell = element("td");
    const words = richText("span", repeated ? message.split(repeated)[0] + repeated + " (see above)" : message);
    if (LEVELS[level]) words.prepend(element("span", level === "warn" ? "warning" : level, "badge " + LEVELS[level]), " ");
    cell.append(words);
    return [moment(at), cell];
  }));
}

// A restore and a repair leave the same record as a migration. Only aspenctl makes them.
function recordTitle({ migration, recovery }) {
  if (!migration?.program.startsWith("aspenctl ")) return "Migration";
  if (migration.program.endsWith("(repair)")) return "Repair";
  return recovery ? "Restore" : "Conversion";
}

function record(status) {
  const { migration } = status;
  const title = recordTitle(status);
  $("record-title").textContent = title;
  $("record").parentElement.hidden = migration === null || Boolean(status.live_migration);
  if (migration === null) return;
  rows("sides", [
    ["backend", migration.from, migration.to],
    ["file", migration.source, migration.target],
    ...(title === "Migration" ? [["now", migration.backup === null ? "no backup is left" : "kept as " + migration.backup, "in use"]] : []),
  ]);
  facts($("record-facts"), [
    ["Keys", count(migration.keys)],
    ["Last entry", count(migration.last_applied)],
    ["Checksum", migration.checksum],
    ["When", moment(migration.completed_at)],
    ["Copy and verification", time(migration.seconds)],
    ["By", migration.program],
  ]);
}

// What to do with a node that takes no part.
const MEMBERSHIP_ADVICE = {
  joining: (status) => "This node waits to be added to a cluster. On any member: `aspenctl members add " + status.node_id + " HOST:PORT`, with the address at which members reach its `cluster.peer_listen`. A member that has lost its data needs a new `node.id` to rejoin the same cluster.",
  removed: (status) => "This node was removed from its cluster, and gets no new data. If that was intended, stop it: `systemctl disable --now aspen-node`. If not, add it again with the data that it has. On any member: `aspenctl members add " + status.node_id + " HOST:PORT`",
  barred: (status) => "This node takes no part: " + status.barred,
};

const CHECKS = { data: "Data", storage: "Storage", disk: "Disk", raft: "Quorum", replication: "Up to date", wal: "Write-ahead log", lock: "Lock" };

// Only the results: the notices explain them.
function checks(found, isCorrupt) {
  $("checks").replaceChildren(...Object.entries(CHECKS).filter(([key]) => found[key]).map(([key, name]) => {
    const result = isCorrupt && key === "data" ? "corrupt" : found[key].status;
    const item = element("li", name + " ");
    item.append(element("span", result, "badge " + (GRADES[result] || "")));
    return item;
  }));
}

// What is wrong with this node, each as what it means, the node's own words, and the grade.
function ownProblems(status, found) {
  const { damage } = status.integrity;
  return [
    ["This node cannot go on: ", status.failed, "bad"],
    ["This node's data is corrupt", damage && (found.data?.message || DAMAGED + " (" + damage.cause + ")"), "bad"],
    ["The disk is full: ", status.disk_full, "bad"],
    ["Writes on this node wait: ", status.disk_stalled, "bad"],
    ["Nothing is applied: ", status.storage_locked, "bad"],
    ["The members hold different data: ", status.members_differ, "bad"],
    ["The last reload was refused, so do not restart this node: ", status.reload_refused, "bad"],
    ["Watches are refused: ", status.watchers_exhausted, "bad"],
    ["Linearizable reads wait: ", status.behind, "warn"],
    ["Reads may become slow: ", found.wal?.message, "warn"],
  ].filter(([, words]) => words).map(([meaning, words, grade]) => [meaning, words.replace("on node " + status.node_id + ", ", ""), grade]);
}

// ---- Metrics

// The samples of the text format by name: each with its labels and its value.
function parse(text) {
  const samples = new Map();
  for (const line of text.split("\n")) {
    const found = /^([a-zA-Z_:][\w:]*)(?:\{(.*)\})? (\S+)$/.exec(line);
    if (!found) continue;
    const labels = {};
    for (const [, name, text] of (found[2] || "").matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)) labels[name] = text;
    if (!samples.has(found[1])) samples.set(found[1], []);
    samples.get(found[1]).push({ labels, value: Number(found[3].replace("+Inf", "Infinity")) });
  }
  return samples;
}

const value = (samples, name) => (samples.has(name) ? samples.get(name)[0].value : null);
const sum = (samples, name, of) => (samples.get(name) || []).filter((s) => of(s.labels)).reduce((all, s) => all + s.value, 0);
const mean = (samples, name) => {
  const many = value(samples, name + "_count");
  return many ? value(samples, name + "_sum") / many : null;
};

const isKeyRoute = (labels) => /^\/api\/kv(\/|$)/.test(labels.route);
const reads = (labels) => isKeyRoute(labels) && labels.method === "GET";
const writes = (labels) => isKeyRoute(labels) && ["PUT", "POST", "DELETE"].includes(labels.method);

// The p99 latency since the previous poll; null if there was no request.
function p99(before, after, of) {
  const name = "aspen_http_request_duration_seconds_bucket";
  const bounds = new Map();
  for (const [samples, sign] of [[after, 1], [before, -1]]) {
    for (const { labels, value } of samples.get(name) || []) {
      if (!of(labels)) continue;
      const bound = Number(labels.le.replace("+Inf", "Infinity"));
      bounds.set(bound, (bounds.get(bound) || 0) + sign * value);
    }
  }
  const all = bounds.get(Infinity) || 0;
  if (all <= 0) return null;
  let [lower, below] = [0, 0];
  for (const bound of [...bounds.keys()].sort((a, b) => a - b)) {
    const within = bounds.get(bound);
    if (within >= 0.99 * all) {
      if (bound === Infinity) return lower;
      return lower + ((bound - lower) * (0.99 * all - below)) / Math.max(1, within - below);
    }
    [lower, below] = [bound, within];
  }
  return lower;
}

const history = [];
let last = null;

function remember(samples, status) {
  const now = performance.now();
  const point = { at: now, wal: status.storage.wal_bytes, log: status.storage.log_bytes, reads: null, writes: null, readTime: null, writeTime: null };
  // A counter that has become smaller is another process's: the node was restarted.
  const total = (of) => sum(samples, "aspen_http_requests_total", of);
  if (last && total(isKeyRoute) >= sum(last.samples, "aspen_http_requests_total", isKeyRoute)) {
    const seconds = (now - last.at) / 1000;
    const rate = (of) => (total(of) - sum(last.samples, "aspen_http_requests_total", of)) / seconds;
    [point.reads, point.writes] = [rate(reads), rate(writes)];
    point.readTime = p99(last.samples, samples, reads);
    point.writeTime = p99(last.samples, samples, writes);
  }
  last = { at: now, samples };
  history.push(point);
  if (history.length > HISTORY_POINTS) history.shift();
}

// ---- Charts

const CHARTS = [
  ["Requests per second", short, ["reads", "reads"], ["writes", "writes"]],
  ["p99 latency", latency, ["reads", "readTime"], ["writes", "writeTime"]],
  ["Log size", bytes, ["write-ahead log", "wal"], ["Raft log", "log"]],
];
const [WIDTH, HEIGHT, LEFT, TOP, BOTTOM] = [400, 120, 66, 8, 16];

function svgElement(name, attributes, text) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  if (text !== undefined) made.textContent = text;
  return made;
}

// The end of the axis: a round number that is at least `most`.
function round(most) {
  if (!(most > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(most));
  return [1, 2, 5, 10].map((step) => step * power).find((end) => end >= most * 0.999);
}

function chart([title, format, ...lines]) {
  const figure = element("figure", null, "card");
  const caption = element("figcaption");
  caption.append(element("b", title));
  const values = lines.flatMap(([, key]) => history.map((point) => point[key]).filter((v) => v !== null));
  figure.hidden = values.length === 0;
  const end = round(Math.max(0, ...values));
  const svg = svgElement("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", preserveAspectRatio: "none" });
  const y = (v) => HEIGHT - BOTTOM - (v / end) * (HEIGHT - TOP - BOTTOM);
  for (const part of [0, 0.5, 1]) {
    svg.append(svgElement("line", { class: "grid", x1: LEFT, x2: WIDTH, y1: y(part * end), y2: y(part * end) }));
  }
  const ariaParts = [];
  const shown = Math.max(30, history.length);
  lines.forEach(([name, key], place) => {
    const latest = history.length && history[history.length - 1][key] !== null ? format(history[history.length - 1][key]) : "none";
    caption.append(element("span", name + " " + latest));
    ariaParts.push(name + " " + latest);
    // A gap where nothing is known.
    let path = "";
    history.forEach((point, n) => {
      if (point[key] === null) return;
      const x = WIDTH - ((history.length - 1 - n) * (WIDTH - LEFT)) / (shown - 1);
      const starts = n === 0 || history[n - 1][key] === null;
      path += (starts ? "M" : "L") + x.toFixed(1) + " " + y(point[key]).toFixed(1);
      const alone = starts && (n + 1 === history.length || history[n + 1][key] === null);
      if (alone) path += "h.5";
    });
    svg.append(svgElement("path", { class: place ? "second" : "first", d: path }));
  });
  svg.setAttribute("aria-label", title + ": " + ariaParts.join(", ") + ". The axis ends at " + format(end) + ".");
  figure.append(caption, svg);
  return [figure, end, format];
}

function charts() {
  const made = CHARTS.map(chart).map(([figure, end, format]) => {
    // Text beside the curves, which are stretched.
    const plot = element("div", null, "plot");
    const axis = element("div", null, "axis");
    axis.setAttribute("aria-hidden", "true");
    axis.append(element("span", format(end)), element("span", format(end / 2)), element("span", "0"));
    plot.append(figure.lastChild, axis);
    figure.append(plot);
    return figure;
  });
  $("charts").replaceChildren(...made);
  const seconds = history.length > 1 ? (history[history.length - 1].at - history[0].at) / 1000 : 0;
  $("span").textContent = seconds >= 1 ? "last " + time(seconds) : "";
}

// ---- Asking

class Unauthorized extends Error {}

// What the steps of a migration do, and what they count.
const keys = (n) => count(Math.round(n)) + " keys";
const entries = (n) => count(Math.round(n)) + " entries";
const STEPS = {
  "log-check": ["verifies the checksums of the Raft log", bytes],
  "log-read": ["reads every entry of it", entries],
  check: ["verifies the checksums of the data", bytes],
  backup: ["keeps the data as it is", bytes],
  copy: ["copies every key", keys],
  verify: ["compares the copy with the data", keys],
  "log-backup": ["keeps the Raft log as it is", bytes],
  "log-copy": ["copies every entry", entries],
  "log-verify": ["compares the copy with the log", entries],
};

let sawMigration = false; // whether this page saw a migration

function migrating({ percent, seconds_left }, live) {
  sawMigration = true;
  badges(["migrating", "warn"]);
  document.title = "Aspen: migrating, " + percent + " %";
  $("migrating-bar").value = percent;
  $("migrating-percent").textContent = percent + " %";
  $("migrating-left").textContent = left(seconds_left);
  rows("steps", (live.steps || []).map((step) => {
    const [what, format] = STEPS[step.name];
    if (step.state === "to_come") return [step.name, what, "to come", ""];
    if (step.state === "done") return [step.name, what, "done", time(step.seconds)];
    const far = step.total ? format(step.done).replace(/ (keys|entries)$/, "") + " of " + format(step.total) : "under way";
    return [step.name, what, far, step.done ? format(step.done / step.seconds) + "/s" : time(step.seconds)];
  }));
  live.steps?.forEach((step, place) => ($("steps").tBodies[0].rows[place].className = step.state));
  rows("kept", (live.files || []).map((file) => [file.name, file.backup || "a backup beside it, once it is made", bytes(file.bytes)]));
}

async function request(path) {
  const token = sessionStorage.getItem(TOKEN);
  // The page finds out by trying which token it needs, so the node must not log that as an attack.
  const headers = new Headers({ "Aspen-Status-Page": "1" });
  if (token) headers.set("Authorization", "Bearer " + token);
  // A proxy may show the page below a path of its own. Unlike the address, the origin has no password.
  const url = new URL("." + path, location.origin + location.pathname);
  const answer = await fetch(url, { headers, cache: "no-store", signal: AbortSignal.timeout(10000) });
  nodeSeconds = (Date.parse(answer.headers.get("Date")) || Date.now()) / 1000;
  if (answer.status === 401 || answer.status === 403) throw new Unauthorized();
  return answer;
}

async function refresh() {
  const health = await (await request("/health")).json();
  if (health.status === "migrating") {
    migrating(health, await (await request("/livez?verbose")).json());
    notices([]);
    show("migrating");
    return;
  }
  if (!health.storage) {
    const doing = health.checks ? health.checks.storage.status : health.status;
    badges([doing, "warn"]);
    notices([["The node is " + doing + "."]]);
    show(null);
    return;
  }
  const [status, ready, metrics] = await Promise.all([
    statusWithRareCount(),
    request("/readyz?verbose").then((answer) => answer.json()),
    request("/metrics").then((answer) => answer.text()),
  ]);
  // It may have begun to stop between two answers.
  if (!status.storage) return;
  const all = await allMembers();
  if (all) status.members = all;
  const samples = parse(metrics);
  remember(samples, status);
  const messages = [];
  const live = status.live_migration;
  sawMigration ||= Boolean(live);
  if (live?.error) messages.push(["The live migration has failed: " + live.error + ". The node serves on. To try again: `aspenctl wait-migration --retry`", "bad"]);
  else if (live) messages.push(["This node migrates to SQLite while it serves: " + [live.phase, live.percent + " %", left(live.seconds_left)].filter(Boolean).join(", ") + ".", "warn"]);
  if (sawMigration && status.migration) {
    const { keys, seconds, backup } = status.migration;
    messages.push(["The migration is done: " + count(keys) + " keys copied and verified in " + time(seconds) + "." + (backup ? " The old data is kept as " + backup : ""), "good"]);
  }
  if (status.restart_needed && !status.reload_refused) messages.push(["This node needs a restart to apply changes to " + status.restart_needed.join(", ") + ".", "warn"]);
  const advice = MEMBERSHIP_ADVICE[status.membership];
  if (advice) messages.push([advice(status), "warn"]);
  const isCorrupt = Boolean(status.integrity.damage);
  const found = ready.checks || health.checks || {};
  const problems = ownProblems(status, found);
  messages.push(...problems.map(([meaning, words, grade]) => [meaning + words.replace(DAMAGED, ""), grade]));
  const { total, failed } = status.requests;
  if (problems.length === 0 && failed > 4 && failed > total / 20) messages.push(["Many reads and writes fail on this node. `/metrics` counts them by their reason, as `aspen_http_errors_total`.", "bad"]);
  const away = status.members.filter((member) => member.migrating).map((member) => member.id);
  if (away.length > 0) messages.push(["Node " + away.join(" and node ") + " migrates its data, and comes back by itself.", "warn"]);
  const silent = status.members.filter((member) => member.reachable === false && !member.migrating).map((member) => member.id);
  if (silent.length > 0) {
    const serves = ready.status === "ready";
    messages.push(["Absent: node " + silent.join(", node ") + " (down, cut off or barred; see the recent events)." + (serves ? " The others serve." : "") + " On its machine: `systemctl status aspen-node`", serves ? "warn" : "bad"]);
  }
  // Corruption and a hanging disk fail this check too, and have their notices already.
  const unserved = found.raft?.message;
  const isExplained = status.failed || advice || status.disk_stalled || unserved?.includes(DAMAGED);
  if (unserved && !isExplained) {
    messages.push(["Writes and linearizable reads are not served: " + unserved + ". They wait until a majority of the voters reach each other; `aspenctl status` says what to do.", "bad"]);
  }
  // A node that is healthy and serves nothing would seem to contradict itself.
  const standing = isCorrupt ? "corrupt" : health.status;
  const own = ready.status !== "ready" && standing === "healthy" ? [] : [[standing, GRADES[standing]]];
  const service = ready.status !== "ready" ? ["not ready", "bad"] : status.disk_full ? ["disk full", "bad"] : ["ready", "good"];
  badges(...own, service, [roleOf(status)]);
  notices(messages);
  node(status, samples);
  disk(status, samples);
  charts();
  members(status, all);
  events(status.events, problems.map(([, words]) => words));
  record(status);
  checks(found, isCorrupt);
  show("serving");
  $("forget").hidden = !sessionStorage.getItem(TOKEN);
}

let answered = null;
let timer = null;

async function poll() {
  clearTimeout(timer);
  try {
    await refresh();
    answered = Date.now();
    $("fresh").textContent = "as of " + new Date().toLocaleTimeString("en-GB");
  } catch (error) {
    if (error instanceof Unauthorized) {
      askForToken();
      return;
    }
    const since = answered ? " since " + new Date(answered).toLocaleTimeString("en-GB") : "";
    notices([["No answer from the node" + since + ". The page keeps trying; the data below is old. On its machine: `systemctl status aspen-node`", "bad"]]);
    badges(["no answer", "bad"]);
  }
  timer = setTimeout(poll, POLL_MS);
}

// A hidden page does not poll.
document.addEventListener("visibilitychange", () => {
  clearTimeout(timer);
  if (!document.hidden && $("login").hidden) poll();
});

function askForToken() {
  const wrong = sessionStorage.getItem(TOKEN) !== null;
  sessionStorage.removeItem(TOKEN);
  badges(["token needed", "warn"]);
  notices(wrong ? [["The node does not know that token.", "bad"]] : []);
  $("fresh").textContent = "";
  $("forget").hidden = true;
  show("login");
  $("token").focus();
}

$("token-form").addEventListener("submit", (event) => {
  event.preventDefault();
  const token = $("token").value.trim();
  $("token").value = "";
  // No request could be made with it, so the node could not refuse it either.
  if (/[^\x21-\x7e]/.test(token)) return notices([["That token has a blank or an invisible character in it.", "bad"]]);
  sessionStorage.setItem(TOKEN, token);
  closed = false;
  poll();
});

$("forget").addEventListener("click", () => {
  sessionStorage.removeItem(TOKEN);
  location.reload();
});

poll();
