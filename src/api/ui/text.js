// Turns values into text, and text into elements. Nothing here parses HTML.

const byId = (id) => document.getElementById(id);
const part = (parent, name) => parent.querySelector(`[data-part=${name}]`);

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// Leaves equal text alone, so that a selection stays and a screen reader is silent.
function setText(target, text, className = target.className) {
  if (target.textContent !== text) target.textContent = text;
  if (target.className !== className) target.className = className;
}

// Keeps a name that is written from right to left from turning the sentence around it.
const isolated = (name) => `\u2068${name}\u2069`;

function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

function duration(ms) {
  const units = [[86400e3, "d"], [3600e3, "h"], [60e3, "min"], [1e3, "s"]];
  const [length, unit] = units.find(([length]) => ms >= 2 * length) ?? [1, "ms"];
  return `${Math.floor(ms / length)} ${unit}`;
}

const utc = (ms) => `${new Date(ms).toISOString().slice(0, 19).replace("T", " ")} UTC`;

const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

// Gives `parent` exactly `count` children, and keeps those that it has.
function resize(parent, count, make) {
  while (parent.children.length > count) parent.lastElementChild.remove();
  while (parent.children.length < count) parent.append(make());
  return [...parent.children];
}

// Makes these the children of `parent`. Those that are in order already stay where they are, and so keep the focus.
function arrange(parent, children) {
  const wanted = new Set(children);
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  let next = parent.firstElementChild;
  for (const child of children) {
    if (child === next) next = next.nextElementSibling;
    else parent.insertBefore(child, next);
  }
}

// A cell is a text, null for a dash, or [text, class].
function showTable(id, columns, rows, whenEmpty) {
  const place = byId(id);
  if (!place.firstChild) {
    const head = element("tr", {}, ...columns.map((column) => element("th", { scope: "col" }, column)));
    place.append(element("table", {}, element("thead", {}, head), element("tbody")), element("p"));
  }
  const [table, note] = place.children;
  [table.hidden, note.hidden] = [!rows.length, rows.length > 0];
  setText(note, whenEmpty ?? "", "quiet");
  const makeCell = (column) => {
    const cell = element("td", {}, element("bdi"));
    cell.dataset.column = column;
    return cell;
  };
  resize(table.tBodies[0], rows.length, () => element("tr", {}, ...columns.map(makeCell))).forEach((row, y) => {
    rows[y].forEach((cell, x) => {
      const [text, className = ""] = Array.isArray(cell) ? cell : [cell];
      setText(row.cells[x].firstChild, String(text ?? "–"), className);
    });
  });
}
