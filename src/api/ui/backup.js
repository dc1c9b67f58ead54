// Browses the backup. The node lists a path with all that is below it, so going down needs no further request.
//
// In a request, `state` is the time or restore point to show. The element "backup-state" is the dialog's status line.

const ENTRIES_PER_PAGE = 100;

// The last answer, with the `root` that was asked for. It is null while there is none for the time in the field.
let listing = null;
let shownPath = "";
let entriesShown = ENTRIES_PER_PAGE;
// The number of the newest request. Only the answer to that one counts.
let listingsAsked = 0;

const plainPath = (path) => path.split("/").filter((name) => name && name !== ".").join("/");
const parentOf = (path) => path.slice(0, Math.max(0, path.lastIndexOf("/")));
const isWithin = (path, directory) => !directory || path === directory || path.startsWith(`${directory}/`);

async function readBackup(path) {
  const asked = ++listingsAsked;
  [listing, shownPath, entriesShown] = [null, path, ENTRIES_PER_PAGE];
  showBackup("Reading the backup…");
  const query = new URLSearchParams({ path: path || ".", state: byId("backup-time").value.trim() || "now" });
  try {
    const answer = await askAsOperator(`backup/contents?${query}`);
    if (asked !== listingsAsked) return;
    listing = { ...answer, root: path };
    showKept(answer.kept);
    showBackup();
  } catch (error) {
    if (asked === listingsAsked) showBackup(error.message, "bad");
  }
}

// Fills the menu of restore points: the daily, weekly, monthly and named states, the newest first.
function showKept(kept) {
  const option = ({ until_ms, names, damaged }) => {
    const value = new Date(until_ms).toISOString();
    const text = [utc(until_ms), ...names, ...(damaged ? ["damaged"] : [])].join(" · ");
    return element("option", { value, selected: value === byId("backup-time").value }, text);
  };
  byId("backup-kept").replaceChildren(element("option", { value: "" }, "Choose one"), ...kept.map(option).reverse());
  byId("backup-kept-label").hidden = !kept.length;
}

function openDirectory(path) {
  // The button that was pressed is about to go.
  byId("backup-state").focus();
  if (!listing || !isWithin(path, listing.root)) return readBackup(path);
  [shownPath, entriesShown] = [path, ENTRIES_PER_PAGE];
  showBackup();
}

const directoryButton = (text, path) =>
  element("button", { type: "button", className: "link", onclick: () => openDirectory(path) }, element("bdi", {}, text));

// It restores the state that is shown, even if the time was given as "1 hour ago".
function restoreButton(path) {
  const at = new Date(listing.time_ms).toISOString();
  const onclick = () => askQuestion({ ...ACTIONS.restore, fields: () => ACTIONS.restore.fields(path, at) }, "Restore");
  const button = element("button", { type: "button", onclick }, "Restore");
  button.setAttribute("aria-label", `Restore ${path}`);
  return button;
}

// What is directly in the shown directory, or the shown file itself. A directory has the size of all that is in it.
function entriesOfShownPath() {
  const found = new Map();
  const start = shownPath ? shownPath.length + 1 : 0;
  for (const entry of listing.entries) {
    // Skip what is outside the shown path, and the shown directory itself.
    if (!isWithin(entry.path, shownPath) || (entry.kind === "folder" && [shownPath, "."].includes(entry.path))) continue;
    // `path` is the direct child that is this entry or contains it. The entry's size is added to that child.
    const slash = entry.path.indexOf("/", start);
    const path = slash < 0 ? entry.path : entry.path.slice(0, slash);
    if (!found.has(path)) found.set(path, { ...(slash < 0 ? entry : { path, kind: "folder" }), bytes: 0 });
    if (entry.kind !== "folder") found.get(path).bytes += entry.bytes;
  }
  return [...found.values()].sort((a, b) => (b.kind === "folder") - (a.kind === "folder"));
}

function entryRow({ path, kind, bytes, modified_ms }) {
  const name = path.slice(path.lastIndexOf("/") + 1);
  const facts = [kind === "folder" ? "directory" : kind, size(bytes), ...(modified_ms ? [utc(modified_ms)] : [])];
  const title = kind === "folder" ? directoryButton(`${name}/`, path) : element("bdi", {}, name);
  return element("li", {}, element("div", {}, title, element("small", {}, facts.join(" · "))), restoreButton(path));
}

function showBackup(note, tone = "quiet") {
  const crumbs = [];
  for (let path = shownPath; path; path = parentOf(path)) crumbs.unshift("/", directoryButton(path.split("/").at(-1), path));
  byId("backup-crumbs").replaceChildren(directoryButton("Everything", ""), ...crumbs);
  byId("backup-path").value = shownPath;
  const entries = listing ? entriesOfShownPath() : [];
  byId("backup-entries").replaceChildren(...entries.slice(0, entriesShown).map(entryRow));
  byId("backup-more").hidden = entries.length <= entriesShown;
  // `listing.older` is the reason why the backup has only an older state.
  const older = listing?.older ? `. This is older than you asked for: ${listing.older}.` : "";
  setText(byId("backup-state"), note ?? `${counted(entries.length, "item")}, as of ${utc(listing.time_ms)}${older}`, older ? "bad" : tone);
}

function readTypedPath() {
  readBackup(plainPath(byId("backup-path").value));
}

byId("browse").addEventListener("click", () => {
  byId("backup").showModal();
  readBackup(shownPath);
});
byId("backup-form").addEventListener("submit", (event) => {
  event.preventDefault();
  readTypedPath();
});
function chooseTime({ currentTarget }) {
  byId("backup-time").value = currentTarget.value;
  readTypedPath();
}

for (const button of byId("backup-times").children) button.addEventListener("click", chooseTime);
byId("backup-kept").addEventListener("change", chooseTime);
byId("backup-more").addEventListener("click", () => {
  const first = entriesShown;
  entriesShown *= 4;
  showBackup();
  byId("backup-entries").children[first].querySelector("button").focus();
});
byId("backup-close").addEventListener("click", () => byId("backup").close());
