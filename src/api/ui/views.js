// Shows the panels of the status page, one `show…` function for each. main.js stores the node's last answers in `view`:
//
// - `status` is the cluster as this node sees it, with its `members`.
// - `nodes` has what each member says of itself: a `report`, or an `error` if it has not answered. `reports()` lists the former.
// - `databases` has the users' databases, and `tree` the internal one that stores directories and small files.
// - `incidents` is the cluster's history, and `restore` the last restore that this node was asked for.
//
// A table's row is an array of cells, in the order of its `columns`. A cell is a text, null for a dash, or [text, tone]. A *tone*
// is a CSS class such as "good", "warn" or "bad". A problem is [text, next step], with an optional tone as its third element.
//
// The page's scripts share their globals. text.js has `showTable`, the formatters, `resize`, which gives an element a number of
// children, and `isolated`, which keeps a right-to-left name from reordering a sentence. `plainPath` and `isWithin` are in backup.js.

const DATABASES_PER_PAGE = 50;
// A backup or a webhook that is further behind is a problem.
const BEHIND_MAX_MS = 60e3;
// A check that has not passed is repeated after this time.
const DOCTOR_INTERVAL_MS = 60e3;

let view = null;
// When main.js has to call `showDoctor` again.
let doctorDueMs = Infinity;
let databasesShown = DATABASES_PER_PAGE;

const reports = () => view.nodes.flatMap((node) => node.report ?? []);
const webhooks = () => reports().flatMap((report) => report.status.webhooks);
// A position is a hexadecimal transaction id, a separator and a checksum. `parseInt` stops at the separator.
const txid = (database) => parseInt(database.position, 16);
const bytes = (database) => database.pages * database.page_size;

// What an operator has to remember, although it is no problem. Each is [text, next step], as a problem is.
const findWarnings = () => view.status.drained.map((node) => [`${node} is drained, and runs no applications`, `litefs-py app undrain ${node} ends that`]);

// Returns [level, problems]. The node takes some seconds to give up a member that is frozen, so a member that has not answered
// the page is added as a problem, and makes a safe level unknown.
function safetyOf({ level, problems }) {
  const isNamed = ({ name }) => problems.some(({ subject }) => subject === name);
  const silent = view.nodes.filter((node) => node.error && !isNamed(node));
  const more = silent.map(({ name, error }) => [`${name}: ${error}`, `see whether ${name} runs`]);
  return [level === "safe" && silent.length ? "unknown" : level, [...problems.map(({ text, next_step }) => [text, next_step]), ...more]];
}

// Each problem is [text, next step, tone].
function showProblems(list, problems) {
  resize(list, problems.length, () => element("li", {}, element("span"), element("small"))).forEach((item, at) => {
    const [text, nextStep, tone = ""] = problems[at];
    setText(item.firstChild, text, tone);
    setText(item.lastChild, nextStep ? `What to do: ${nextStep}` : "");
  });
}

function showVerdict() {
  const { cluster, name, leader, term, quorum, members, safety } = view.status;
  const [[level, problems], warnings] = [safetyOf(safety), findWarnings()];
  const up = `${members.filter((member) => member.reachable).length} of ${counted(members.length, "member")} up`;
  const word = { safe: "Safe", unknown: "Safety unknown", at_risk: "At risk", failing: "Failing" }[level];
  const state = leader && quorum.ok ? `${leader} leads` : "Writes wait";
  const counts = [problems.length && counted(problems.length, "problem"), warnings.length && counted(warnings.length, "warning")].filter(Boolean);
  const text = `${word}. ${state}, ${up}.${counts.length ? ` ${counts.join(" and ")}:` : ""}`;
  const tone = level === "failing" ? "bad" : counts.length ? "warn" : "good";
  setText(byId("verdict"), text, tone);
  setText(byId("title"), `Cluster ${cluster}`);
  setText(byId("seen-from"), `as ${name} sees it, term ${term}`);
  document.title = `${tone === "good" ? "" : "(!) "}${cluster} · litefs-py`;
  showProblems(byId("problems"), [...problems, ...warnings]);
}

function showMembers() {
  // "bad" if the cluster reports a problem of this kind for the member.
  const toneOf = (kind, name) => (view.status.safety.problems.some((one) => one.kind === kind && one.subject === name) ? "bad" : "");
  const certificate = (seconds, name) => {
    const left = seconds * 1e3 - Date.now();
    return seconds ? [left > 0 ? `${duration(left)} left` : "expired", toneOf("certificate_expiring", name)] : null;
  };
  const rows = view.status.members.map((member) => {
    const report = view.nodes.find((node) => node.name === member.name)?.report;
    const status = report?.status;
    const state =
      !member.reachable ? ["unreachable", "bad"]
      : member.disk?.fault ? ["unfit", "bad"]
      : !status ? ["no report", "warn"]
      : status.serving && !status.not_ready.length ? ["ready", "good"]
      : ["not ready", "warn"];
    const disk = report?.disk_bytes && `${size(report.disk_free_bytes)} of ${size(report.disk_bytes)}`;
    const { waiting } = member;
    const role = member.role === "voter" ? "follower" : member.role;
    return [
      // Name, Role, State, Address
      member.name, waiting ? [`${role}; its ${waiting.change} waits: ${waiting.why}`, "warn"] : role, state, member.address,
      // Lag
      status?.lag_ms == null ? null : duration(status.lag_ms),
      // Version, Up for
      status?.version, status && duration(status.uptime_seconds * 1e3),
      // Free disk
      [disk, toneOf("disk_low", member.name)],
      // Certificate, CA
      certificate(report?.certificates_expire_seconds.node, member.name), certificate(report?.certificates_expire_seconds.ca, member.name),
    ];
  });
  // The witness only lends its vote to a cluster of two nodes. It has no name, and none of the six columns after the address.
  const { witness } = view.status;
  if (witness) {
    const state =
      !witness.reachable ? ["unreachable", "bad"]
      : witness.problem ? ["unusable", "bad"]
      : witness.holder ? [`${witness.holder} holds its vote`, "warn"]
      : witness.votes ? ["ready", "good"]
      : ["no vote", "quiet"];
    rows.push([null, "witness", state, witness.address, ...Array(6).fill(null)]);
  }
  const columns = ["Name", "Role", "State", "Address", "Lag", "Version", "Up for", "Free disk", "Certificate", "CA"];
  showTable("members", columns, rows);
}

// Adds what all members report about write locks. Only the leader knows who waits, and only a writer's node knows the program.
function withLocks(databases) {
  const all = new Map(databases.map((database) => [database.name, { ...database }]));
  for (const locked of reports().flatMap((report) => report.locked)) {
    // The lock of a database that is not in the list is discarded.
    const database = all.get(locked.name) ?? {};
    database.write_lock ??= locked.write_lock;
    database.writer ??= locked.writer;
    database.waiting = Math.max(database.waiting, locked.waiting);
  }
  return [...all.values()];
}

function writerOf({ writer, write_lock }) {
  if (!writer) return [write_lock, "quiet"];
  const program = `${isolated(writer.program ?? "a program")}${writer.pid ? ` ${writer.pid}` : ""}`;
  return [`${writer.node}: ${program}, for ${duration(writer.held_ms)}`, writer.held_ms > 1e3 ? "warn" : ""];
}

function showDatabases() {
  const fold = (text) => text.normalize("NFC").toLowerCase();
  const wanted = fold(byId("find").value);
  const found = withLocks(view.databases).filter((database) => fold(database.name).includes(wanted));
  const order = {
    name: () => 0,
    activity: (a, b) => b.waiting - a.waiting || b.rate - a.rate || !!b.writer - !!a.writer,
    size: (a, b) => bytes(b) - bytes(a),
  };
  const rows = found.sort(order[byId("order").value]).slice(0, databasesShown).map((database) => [
    database.name, [database.position, "code"], Math.ceil(database.rate), size(bytes(database)),
    database.journal === "wal" ? size(database.wal_bytes) : "rollback journal",
    writerOf(database), [database.waiting, database.waiting ? "warn" : ""],
  ]);
  const columns = ["Name", "Position", "Commits/s", "Size", "WAL", "Writer", "Nodes waiting"];
  showTable("databases", columns, rows, wanted ? "No database has that in its name." : "There are none yet.");
  const all = view.databases.length.toLocaleString("en");
  setText(byId("count"), rows.length < view.databases.length ? `${rows.length} of ${all}` : all);
  byId("more").hidden = rows.length === found.length;
}

function showFiles() {
  byId("files-section").hidden = !view.tree;
  if (!view.tree) return;
  const ageMs = Math.max(0, ...reports().map((report) => report.status.unpublished_age_ms));
  const unpublished = ageMs ? `The oldest write that only one node has is ${duration(ageMs)} old.` : "A quorum has all of them.";
  setText(byId("files"), `Directories and ordinary files take ${size(bytes(view.tree) + view.status.blocks.bytes)} on each node. ${unpublished}`);
}

function describeRestore({ request, restored, failure }) {
  const name = isolated(request.database);
  if (failure) return `The restore of ${name} failed: ${failure}`;
  if (!restored) return `${name} is being restored.`;
  const into = request.new_name ? ` into ${isolated(request.new_name)}` : "";
  const before = restored.undo_entry ? `state entry:${restored.undo_entry}` : restored.undo_position && `position ${restored.undo_position}`;
  const undo = before ? ` To take that back, restore the ${before}.` : "";
  return [`${name} was restored${into} as of ${utc(restored.time_ms)}.${undo}`, ...(restored.notes ?? [])].join("\n");
}

// Only the node that was asked knows a restore that is under way or has failed. The history has the others.
function showRestores() {
  const restores = view.incidents.filter(({ kind }) => kind === "restore");
  const last = restores.at(-1);
  const lines = last ? [`${utc(last.since_ms)}: ${[last.text, last.next_step].filter(Boolean).join("; ")}.`] : [];
  if (view.restore && !view.restore.restored) {
    const { request, began_ms, failure } = view.restore;
    const path = plainPath(request.new_name ?? request.database);
    // A failure is hidden once a later restore has covered its path.
    const isRedone = restores.some(({ subject, since_ms }) => since_ms > began_ms && isWithin(path, plainPath(subject)));
    if (!failure || !isRedone) lines.push(`${utc(began_ms)}: ${describeRestore(view.restore)}`);
  }
  setText(byId("last-restore"), lines.join("\n"));
  byId("last-restore").hidden = !lines.length;
}

// Shows the backup targets and the webhooks, whose states have the same form.
function showTargets() {
  const state = ({ failure, behind_ms }) =>
    failure ? [failure, "bad"] : behind_ms > 2e3 ? [`${duration(behind_ms)} behind`, "warn"] : ["up to date", "good"];
  const proven = ({ drill_failure, proven_ms }) =>
    drill_failure ? [drill_failure, "bad"] : proven_ms ? utc(proven_ms) : ["not yet", "warn"];
  const time = (ms) => ms && utc(ms);
  const backups = view.status.backups.map((one) => [one.url, state(one), time(one.restorable_from_ms), time(one.stored_ms), proven(one)]);
  const columns = ["Target", "State", "Restorable from", "Newest state", "Last test restore"];
  showTable("backups", columns, backups, "There is no backup: backup.targets is empty.");
  byId("webhooks-section").hidden = !webhooks().length;
  showTable("webhooks", ["URL", "State"], webhooks().map((one) => [one.url, state(one)]));
}

// Shows the data that nodes have set aside because it diverged from the cluster's. `set_aside` is the time, in seconds.
function showDiverged() {
  const rows = reports().flatMap(({ status, diverged }) => diverged.map((one) => [
    status.name, [one.id, "code"], utc(one.set_aside * 1e3),
    one.databases.map((database) => isolated(database.name ?? "?")).join(", "), size(one.bytes), one.why,
  ]));
  showTable("diverged", ["Node", "Id", "When", "Databases", "Size", "Why"], rows, "Nothing was set aside.");
}

// Asks the node to check its machine, as `litefs-py doctor` does. The checks that pass are folded away.
async function showDoctor() {
  const tones = { wrong: "bad", warning: "warn", fine: "good" };
  const rank = (check) => Object.keys(tones).indexOf(check.state);
  let [checks, failure] = [[], null];
  doctorDueMs = Infinity;
  try {
    checks = (await ask("doctor")).sort((a, b) => rank(a) - rank(b));
  } catch (error) {
    failure = `The state of the machine is unknown: ${error.message}`;
  }
  const [passed, others] = [true, false].map((isFine) => checks.filter(({ state }) => (state === "fine") === isFine));
  if (failure || others.length) doctorDueMs = Date.now() + DOCTOR_INTERVAL_MS;
  const rows = others.map((one) => [one.name, [one.state, tones[one.state]], one.found, one.advice]);
  showTable("doctor-findings", ["Check", "State", "Found", "What to do"], rows, failure);
  showTable("doctor-passed", ["Check", "Found"], passed.map((one) => [one.name, one.found]));
  byId("doctor-fold").hidden = !passed.length;
  setText(byId("doctor-count"), `${passed.length} of ${counted(checks.length, "check")} passed`);
  setText(byId("doctor-node"), `on ${view.status.name}, at ${utc(Date.now())}`);
}

function showAll() {
  byId("cluster").hidden = false;
  const parts = [showVerdict, showApplications, showGraphs, showMembers, showDatabases, showFiles, showTargets, showRestores, showHistory, showDiverged];
  for (const show of parts) show();
}
