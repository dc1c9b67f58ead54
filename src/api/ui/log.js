// Shows an application's log: the journals of all members, merged by time. It asks only while the log is open.
//
// `place` is the log's <details> element. From text.js, `part` finds a child by its data-part, and `arrange` sets an element's
// children. A *note* is a sentence beside the log that says why lines may be missing.

const LOG_INTERVAL_MS = 2e3;
const LOG_TAIL_LINES = 200;
// The most that a node sends at once.
const LOG_PAGE_LINES = 1000;
// A longer backlog is read in several rounds.
const LOG_PAGES_AT_ONCE = 10;
// Older pages are put away, but less readily while somebody has scrolled up to them. They can be loaded again.
const LOG_LINES_KEPT = 5000;
const LOG_LINES_KEPT_MAX = 50_000;

// Removes the control sequences and commands of ECMA-48, and other control characters.
const withoutEscapes = (text) => text.replace(/\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|\x1b[ -/]*[0-~]|[\0-\b\v-\x1f\x7f]/g, "");

function logLine(node, { time_ms, text }) {
  const origin = element("span", { className: "quiet" }, `${utc(time_ms).slice(5, -4)} ${node}`);
  return { node, time_ms, row: element("div", {}, origin, " ", element("bdi", {}, withoutEscapes(text))) };
}

// What the page has of one member's journal: consecutive pages, each with its lines and the cursor of its first one.
// `gap` is the row that stands for its earlier lines.
function newJournal(node) {
  const gap = element("div", { className: "warn" }, `[the earlier lines of ${node} are not loaded]`);
  return { pages: [], cursor: null, hasEarlier: false, gap };
}

async function readPage(name, node, query) {
  const answer = await ask(`applications/${name}/log?${new URLSearchParams({ node, ...query })}`);
  return { ...answer, lines: answer.lines.map((line) => logLine(node, line)) };
}

async function hasLinesBefore(name, node, { first_cursor }) {
  return Boolean(first_cursor) && (await readPage(name, node, { before: first_cursor, lines: 1 })).lines.length > 0;
}

// Reads what is new on one member. Returns a note, or null.
async function readNewer(name, node, journal) {
  for (let count = 0; count < LOG_PAGES_AT_ONCE; count += 1) {
    const after = journal.cursor;
    const page = await readPage(name, node, after ? { after, lines: LOG_PAGE_LINES } : { lines: LOG_TAIL_LINES });
    const hasGuard = applicationNamed(name)?.guards.includes(node);
    if (!page.is_kept && hasGuard) return `${node} keeps no log, because its guard is no systemd service.`;
    if (!page.lines.length) return null;
    if (!after) journal.hasEarlier = await hasLinesBefore(name, node, page);
    journal.pages.push(page);
    journal.cursor = page.cursor;
  }
  return `${node} has written more lines, which are being read.`;
}

async function readEarlier(name, node, journal) {
  if (!journal.hasEarlier) return null;
  const page = await readPage(name, node, { before: journal.pages[0].first_cursor, lines: LOG_PAGE_LINES });
  journal.hasEarlier = await hasLinesBefore(name, node, page);
  if (page.lines.length) journal.pages.unshift(page);
  return null;
}

// Drops the oldest pages until at most `linesMax` lines are left. Each journal keeps its last page, from which the others can be
// found again. A journal's pages are in order of time, so the next page of the sorted list is the first one of its journal.
function putAwayOldest(journals, linesMax) {
  const pages = journals.flatMap((journal) => journal.pages.slice(0, -1).map((page) => ({ journal, page })));
  let count = journals.flatMap(({ pages }) => pages).reduce((sum, { lines }) => sum + lines.length, 0);
  for (const { journal } of pages.sort((a, b) => a.page.lines[0].time_ms - b.page.lines[0].time_ms)) {
    if (count <= linesMax) return;
    count -= journal.pages.shift().lines.length;
    journal.hasEarlier = true;
  }
}

// Returns a journal's lines, after its `gap` row if earlier ones are not loaded. Without that row, the older lines of another
// member would seem to be all that happened at that time.
function linesOf({ pages, hasEarlier, gap }) {
  const lines = pages.flatMap((page) => page.lines);
  return hasEarlier ? [{ time_ms: lines[0].time_ms, row: gap }, ...lines] : lines;
}

function showLog(journals, place, notes) {
  const box = part(place, "lines");
  const isAtEnd = box.scrollHeight - box.scrollTop - box.clientHeight < 4;
  putAwayOldest(journals, isAtEnd ? LOG_LINES_KEPT : LOG_LINES_KEPT_MAX);
  const lines = journals.flatMap(linesOf).sort((a, b) => a.time_ms - b.time_ms);
  box.hidden = !lines.length;
  arrange(box, lines.map(({ row }) => row));
  if (isAtEnd) box.scrollTop = box.scrollHeight;
  part(place, "earlier").hidden = !journals.some(({ hasEarlier }) => hasEarlier);
  setText(part(place, "notes"), notes.join("\n") || (lines.length ? "" : "The log is empty."), notes.length ? "warn" : "quiet");
}

function attachLog(name, place) {
  const journals = new Map();
  const button = part(place, "log-in");
  let [isFollowed, reading] = [false, Promise.resolve()];

  async function readAll(readOne) {
    const notes = [];
    // One at a time, because a browser has only six connections to a node.
    for (const { name: node, reachable } of view.status.members) {
      if (!journals.has(node)) journals.set(node, newJournal(node));
      try {
        notes.push(reachable ? await readOne(name, node, journals.get(node)) : `${node} is unreachable, so its lines may be missing.`);
      } catch (error) {
        notes.push(wantsToken(error) ? "The log needs the token." : `${node}: ${error.message}`);
        if (wantsToken(error)) break;
      }
    }
    button.hidden = !notes.includes("The log needs the token.");
    showLog([...journals.values()], place, notes.filter(Boolean));
  }

  // Two readings at once would get the same page twice.
  const read = (readOne) => (reading = reading.then(() => readAll(readOne)));

  place.addEventListener("toggle", async () => {
    if (isFollowed) return;
    isFollowed = true;
    while (place.open && place.isConnected) {
      if (!document.hidden) await read(readNewer);
      await pause(LOG_INTERVAL_MS);
    }
    isFollowed = false;
  });
  part(place, "earlier").addEventListener("click", () => {
    part(place, "lines").scrollTop = 0;
    read(readEarlier);
  });
  button.addEventListener("click", async () => {
    if (await logIn()) place.querySelector("summary").focus();
  });
}
