// Shows an application's log: the journals of all members, merged by time. It asks only while the log is open.

const LOG_INTERVAL_MS = 2e3;
const LOG_TAIL_LINES = 200;
// The most that a node sends at once.
const LOG_PAGE_LINES = 1000;
// Older lines are dropped, but less readily while somebody has scrolled up to them.
const LOG_LINES_KEPT = 1000;
const LOG_LINES_KEPT_MAX = 5000;

// Removes the control sequences and commands of ECMA-48, and other control characters.
const withoutEscapes = (text) => text.replace(/\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|\x1b[ -/]*[0-~]|[\0-\b\v-\x1f\x7f]/g, "");

function logLine(node, { time_ms, text }) {
  const origin = element("span", { className: "quiet" }, `${utc(time_ms).slice(5, -4)} ${node}`);
  return { node, time_ms, row: element("div", {}, origin, " ", element("bdi", {}, withoutEscapes(text))) };
}

// Reads what is new on one member into `log`. Returns what keeps its lines from being shown, or null.
async function readJournal(name, log, { name: node, reachable }) {
  if (!reachable) return `${node} is unreachable, so its lines may be missing.`;
  const after = log.cursors.get(node);
  const query = new URLSearchParams(after ? { node, after, lines: LOG_PAGE_LINES } : { node, lines: LOG_TAIL_LINES });
  // After a failure, and if the application writes faster than this reads, it begins again with the last lines.
  log.cursors.delete(node);
  try {
    const { lines, cursor, is_kept } = await ask(`applications/${name}/log?${query}`);
    if (lines.length === LOG_PAGE_LINES) return await readJournal(name, log, { name: node, reachable });
    const kept = after ? log.lines : log.lines.filter((line) => line.node !== node);
    log.lines = [...kept, ...lines.map((line) => logLine(node, line))].sort((a, b) => a.time_ms - b.time_ms);
    log.cursors.set(node, cursor);
    const hasGuard = applicationNamed(name)?.guards.includes(node);
    return !is_kept && hasGuard ? `${node} keeps no log, because its guard is no systemd service.` : null;
  } catch (error) {
    if (wantsToken(error)) throw error;
    return `${node}: ${error.message}`;
  }
}

function showLog(log, place, notes) {
  const lines = part(place, "lines");
  const isAtEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 4;
  log.lines = log.lines.slice(isAtEnd ? -LOG_LINES_KEPT : -LOG_LINES_KEPT_MAX);
  lines.hidden = !log.lines.length;
  arrange(lines, log.lines.map(({ row }) => row));
  if (isAtEnd) lines.scrollTop = lines.scrollHeight;
  setText(part(place, "notes"), notes.join("\n") || (log.lines.length ? "" : "The log is empty."), notes.length ? "warn" : "quiet");
}

function attachLog(name, place) {
  const log = { lines: [], cursors: new Map(), isFollowed: false };
  const button = part(place, "log-in");

  async function read() {
    const notes = [];
    try {
      // One at a time, because a browser has only six connections to a node.
      for (const member of view.status.members) notes.push(await readJournal(name, log, member));
      button.hidden = true;
    } catch {
      notes.push("The log needs the token.");
      button.hidden = false;
    }
    showLog(log, place, notes.filter(Boolean));
  }

  place.addEventListener("toggle", async () => {
    if (log.isFollowed) return;
    log.isFollowed = true;
    while (place.open && place.isConnected) {
      if (!document.hidden) await read();
      await pause(LOG_INTERVAL_MS);
    }
    log.isFollowed = false;
  });
  button.addEventListener("click", async () => {
    if (await logIn()) place.querySelector("summary").focus();
  });
}
