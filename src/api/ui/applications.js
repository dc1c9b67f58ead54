// Shows a card for each application. A card lasts as long as its application, and with it the focus and what is open.
//
// A *guard* is the process that supervises an application on one machine, and `machines` has what each guard reports. `node` is
// the active machine, and a *standby* is one that could take over. Only an application that runs on every machine has `instances`.
//
// The page's scripts share their globals. `view` has this node's last answers, and `reports()` those of all members (views.js).
// From text.js, `part` finds a child by its data-part, `arrange` sets an element's children, and `isolated` keeps a right-to-left
// name from reordering a sentence.

const APPLICATION_TONES = { running: "good", stopped: "quiet", waiting: "bad", failed: "bad" };

const cards = new Map();

const memberNamed = (name) => view.status.members.find((member) => member.name === name);
const applicationNamed = (name) => view.status.applications.find((application) => application.name === name);

// Null if the host or the port is unknown. Only a node with a guard on its machine knows the port.
function linkOf({ name, node, options }) {
  // The active node's status comes first, so that its port is preferred.
  const known = [view.status, ...reports().map((report) => report.status)]
    .sort((a, b) => (b.name === node) - (a.name === node))
    .flatMap((status) => status.applications ?? []);
  const port = known.find((one) => one.name === name && one.port)?.port;
  const host = options.address ?? memberNamed(node)?.address.replace(/:\d+$/, "");
  if (!port || !host) return null;
  const bracketed = host.includes(":") && !host.startsWith("[") ? `[${host}]` : host;
  try {
    return new URL(`${port === 443 ? "https" : "http"}://${bracketed}:${port}/`).href;
  } catch {
    return null;
  }
}

// The status is that of this node's log, which may be out of date.
function stateOf({ state, node }) {
  const isCurrent = view.status.leader && view.status.quorum.ok && (!node || memberNamed(node)?.reachable);
  return isCurrent ? [state, APPLICATION_TONES[state] ?? "warn"] : [`unknown, was ${state}`, "warn"];
}

// Each is [text, next step, CSS class].
function problemsOf({ name, failure, machines }) {
  const own = view.status.safety.problems.filter(({ application }) => application === name);
  const problems = own.map(({ level, text, next_step }) => [text.replace(`${name}: `, ""), next_step, level === "failing" ? "bad" : "warn"]);
  for (const [node, { notes }] of Object.entries(machines ?? {})) problems.push(...notes.map((note) => [`On ${node}, ${note}`, null, "quiet"]));
  return failure ? [...problems, [`Last failure: ${failure}`, null, "warn"]] : problems;
}

// Resolves only if the application has reached the wanted state.
async function steer(name, verb, body, wanted) {
  const status = await askAsOperator(`applications/${name}/${verb}?timeout=60s`, body);
  if (!status) throw new Error(`${name} was forgotten meanwhile.`);
  const where = status.node ? ` on ${status.node}` : "";
  const text = `${name} ${status.state === "failed" ? "has" : "is"} ${status.state}${where}.`;
  if (status.state === wanted && (!body.to || body.to === status.node)) return text;
  throw new Error(status.failure ? `${text} Last failure: ${status.failure}` : text);
}

// Like ACTIONS, for one application. `obstacle` says why the button does nothing at present.
const applicationActions = ({ name, state, standbys, version, options, instances }) => ({
  move: {
    obstacle: state === "stopped" ? "It is stopped." : !standbys.length && "It has no standby.",
    title: `Move ${name}?`,
    text: instances
      ? "The other machine becomes the active one, and the instance of the present one restarts. The clients of a floating address lose their connections."
      : "It stops, and starts on the other machine. Its clients lose their connections.",
    fields: () => [select("To", "to", [["", "any standby"], ...standbys.map((node) => [node, node])])],
    run: ({ to }) => steer(name, "move", to ? { to } : {}, "running"),
  },
  stop: {
    obstacle: state === "stopped" && "It is stopped.",
    title: `Stop ${name}?`,
    text: "No machine runs it until you start it again.",
    fields: () => [],
    run: () => steer(name, "stop", {}, "stopped"),
  },
  start: {
    obstacle: (state === "running" || state === "starting") && `It is ${state}.`,
    title: `Start ${name}?`,
    text: instances ? "It starts on every machine." : "The cluster chooses the machine.",
    fields: () => version ? [select("Revision", "version", [["", `${version} or later`], ["any", "any: I have restored older data"]])] : [],
    run: (answers) => steer(name, "start", { reset_version: answers.version === "any" }, "running"),
  },
  restore: {
    obstacle: !view.status.backups.length && "There is no backup.",
    title: `Restore ${name}?`,
    text: `Its directory ${isolated(options.directory)} goes back to that time, and loses what was written later. ` +
      "Its code stays as it is: to undo an update, use the command of a release. " +
      "If the application runs, it is stopped meanwhile. The present state is backed up first, so you can undo the restore.",
    fields: () => [input("Time", "at", { required: true, pattern: ".*\\S.*", placeholder: TIME_EXAMPLES })],
    run: ({ at }, say) => restoreAndWait({ database: options.directory, state: at.trim() }, say),
  },
});

function makeCard(name) {
  const card = byId("application").content.firstElementChild.cloneNode(true);
  card.setAttribute("aria-label", name);
  setText(part(card, "name"), name);
  for (const button of card.querySelectorAll("[data-verb]")) {
    button.setAttribute("aria-label", `${button.textContent} ${name}`);
    button.addEventListener("click", () => {
      const action = applicationActions(applicationNamed(name))[button.dataset.verb];
      if (!action.obstacle) askQuestion(action, button.textContent);
    });
  }
  attachReleases(name, part(card, "releases"));
  attachLog(name, part(card, "log"));
  return card;
}

function showCard(card, application) {
  const { name, node, standbys, version, options } = application;
  const [state, tone] = stateOf(application);
  setText(part(card, "state"), state, `badge ${tone}`);

  const [link, href] = [part(card, "link"), linkOf(application)];
  if (!href) link.removeAttribute("href");
  else if (link.href !== href) link.href = href;
  setText(link, href ?? options.address ?? "");

  const isUp = (member) => memberNamed(member)?.reachable;
  const named = (member) => (isUp(member) ? member : `${member} (unreachable)`);
  setText(part(card, "machine"), node ? named(node) : "none", node && !isUp(node) ? "bad" : "");
  setText(part(card, "standbys"), standbys.map(named).join(", ") || "none", standbys.some(isUp) ? "" : "warn");
  const instances = Object.entries(application.instances ?? {});
  const describe = ([member, one]) => `${named(member)} ${one.state}${one.is_outdated ? " another release" : ""}`;
  setText(part(card, "instances"), instances.map(describe).join(", ") || "none", instances.some(([, one]) => one.state === "failed") ? "bad" : "");
  part(card, "instances").parentElement.hidden = !application.instances;
  // `proven_on` has the machines on which the present definition has run steadily. Each machine knows that only of itself, so
  // "no machine yet" needs the answers of all.
  const hasAllAnswers = application.guards.every((guard) => application.machines?.[guard]) && view.status.members.every((one) => one.reachable);
  setText(part(card, "proven"), application.proven_on?.join(", ") ?? (hasAllAnswers ? "no machine yet" : "unknown"));
  // The applications that have to run on the same machine.
  const ties = new Set(Object.values(application.machines ?? {}).flatMap((findings) => findings.with));
  setText(part(card, "ties"), [...ties].join(", "));
  part(card, "ties").parentElement.hidden = !ties.size;
  setText(part(card, "directory"), isolated(options.directory));
  setText(part(card, "version"), version ?? "");
  part(card, "version").parentElement.hidden = !version;

  showProblems(part(card, "problems"), problemsOf(application));

  // A button with the attribute `disabled` would lose the focus.
  for (const [verb, { obstacle }] of Object.entries(applicationActions(application))) {
    const button = card.querySelector(`[data-verb=${verb}]`);
    button.setAttribute("aria-disabled", Boolean(obstacle));
    button.title = obstacle || "";
  }
  showReleases(application, part(card, "releases"));
  showTimeline(application, part(card, "timeline"));
}

function showApplications() {
  const { applications } = view.status;
  byId("applications-section").hidden = !applications.length;
  for (const name of cards.keys()) if (!applicationNamed(name)) cards.delete(name);
  for (const application of applications) {
    if (!cards.has(application.name)) cards.set(application.name, makeCard(application.name));
    showCard(cards.get(application.name), application);
  }
  arrange(byId("applications"), applications.map(({ name }) => cards.get(name)));
}
