// What the buttons do. Each opens a dialog (`askQuestion`) for an action, which has:
//
// - `title` and `text`, the question.
// - `fields()`, which returns the inputs.
// - `run(answers, say)`, which returns the text for a success, or throws. `say` shows progress, and returns false once the
//   dialog is closed.
//
// The page's scripts share their globals. `ask` and `askAsOperator` (api.js) are HTTP requests, and the latter offers a login.
// `view` (views.js) has the node's last answers. `element`, `counted` and `isolated` are from text.js. `isolated` keeps a
// right-to-left name from reordering the sentence around it.

const input = (label, name, properties = {}) =>
  element("label", {}, label, element("input", { name, dir: "auto", autocomplete: "off", spellcheck: false, ...properties }));

// `choices`: [value, text].
const select = (label, name, choices) =>
  element("label", {}, label, element("select", { name }, ...choices.map(([value, text]) => new Option(text, value))));

// A deleted database can be restored, too, so any name may be typed.
function databaseInput(label, required, value = "") {
  const field = input(label, "database", { required, value });
  field.lastChild.setAttribute("list", "names");
  field.append(element("datalist", { id: "names" }, ...view.databases.map(({ name }) => new Option(name))));
  return field;
}

const shellWord = (word) => (/^[\w.:/=@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

const TIME_EXAMPLES = "10 minutes ago, or 2026-11-29 12:00 UTC";

// Null if every node has a sound copy, and the copies agree. A position is a transaction id (`txid`) and a checksum, so two
// positions with the same id differ only if the content does.
function faultOf({ name, copies, has_difference }) {
  const sound = Object.values(copies).filter((copy) => copy.state === "sound");
  const isSameTransaction = (a, b) => a.incarnation === b.incarnation && txid(a) === txid(b);
  const faults = Object.entries(copies)
    .filter(([, copy]) => copy.state !== "sound")
    .map(([node, copy]) => `${copy.state} on ${node}${copy.why ? ` (${copy.why})` : ""}`);
  if (has_difference || sound.some((a) => sound.some((b) => isSameTransaction(a, b) && a.position !== b.position))) {
    faults.push("the copies differ");
  }
  return faults.length ? `${isolated(name)}: ${faults.join(", ")}` : null;
}

async function restoreAndWait(request, say) {
  let restore = await askAsOperator("restore?timeout=2s", request);
  while (restore && !restore.restored && !restore.failure) {
    say(`${describeRestore(restore)} That continues if you close this.`);
    await pause(1e3);
    restore = await ask("restore");
  }
  if (!restore) throw new Error("The node has restarted meanwhile. Look at the database before you try again.");
  if (restore.failure) throw new Error(describeRestore(restore));
  return describeRestore(restore);
}

const ACTIONS = {
  switchover: {
    title: "Hand the leadership over?",
    text: "Writes pause for a moment, and none fails.",
    fields: () => {
      const voters = view.status.members.filter((member) => member.role === "voter" && member.reachable);
      return [select("To", "to", [["", "the most up-to-date member"], ...voters.map(({ name }) => [name, name])])];
    },
    async run({ to }) {
      const done = await askAsOperator("switchover", to ? { to } : {});
      return done.leader ? `${done.leader} leads now.` : "The handover is under way.";
    },
  },

  backup: {
    title: "Back up now?",
    text: "Every target gets everything that is committed. Writes continue meanwhile.",
    fields: () => [],
    async run() {
      const targets = await askAsOperator("backup?timeout=60s", {});
      return targets.map((target) => `${target.url} has everything.`).join("\n");
    },
  },

  restore: {
    title: "Restore a database, a file or a directory?",
    text: "Without a new name, it is replaced on all nodes, and a directory loses the files that were created in it later. " +
      "An application that runs there is stopped meanwhile, and keeps its present code. It is all backed up first, so you can undo the restore.",
    fields: (path = "", time = "") => [
      databaseInput("Path", true, path),
      input("Time, restore point or position (empty: the newest state)", "state", { placeholder: TIME_EXAMPLES, value: time }),
      // Blanks must not be taken for an empty field, which replaces the data.
      input("New name (empty: replace it)", "name", { pattern: ".*\\S.*", title: "A path, or nothing" }),
    ],
    run: ({ database, state, name }, say) =>
      restoreAndWait({ database, state: state.trim() || null, new_name: name.trim() || null }, say),
  },

  check: {
    title: "Check the databases?",
    text: "Every node reads each page and compares it with its checksum. Writes continue meanwhile.",
    fields: () => [databaseInput("Database (empty: all)", false)],
    async run({ database }, say) {
      const names = database ? [database] : view.databases.map(({ name }) => name);
      const faults = [];
      for (const [at, name] of names.entries()) {
        if (!say(`Reading ${isolated(name)}, ${at + 1} of ${names.length}`)) break;
        faults.push(faultOf(await askAsOperator("check?timeout=60s", { database: name })));
      }
      if (faults.some(Boolean)) throw new Error(faults.filter(Boolean).join("\n"));
      return `${counted(names.length, "database")}: intact, and the same on all nodes.`;
    },
  },

  member: {
    title: "Add a member?",
    text: "This creates a token with which one machine can join within a day. Treat it as a password.",
    fields: () => [
      input("Name", "name", { required: true, pattern: "[a-z0-9][a-z0-9\\-]{0,62}", title: "Lower-case letters, digits and hyphens" }),
      input("Address", "address", { required: true, pattern: "\\S+:[0-9]+", title: "host:port", placeholder: "10.0.0.4:4321" }),
      select("Role", "role", [["voter", "voter"], ["learner", "learner: it only reads"]]),
    ],
    async run({ name, address, role }) {
      const port = Number(address.split(":").at(-1));
      if (port < 1 || port > 65535) throw new Error("The port has to be from 1 to 65535.");
      const taken = view.status.members.find((member) => member.name === name || member.address === address);
      if (taken) throw new Error(`${taken.name} is a member already, at ${taken.address}. To replace its machine, remove it first.`);
      const { token } = await askAsOperator("tokens", { learner: role === "learner" });
      const servers = view.status.members.filter((member) => member.reachable);
      const words = [token, ...servers.map((member) => `--server=${member.address}`), `--name=${name}`, `--address=${address}`];
      return `# As root on the new machine. Then start its node.\nlitefs-py join ${words.map(shellWord).join(" ")}`;
    },
  },
};

function askQuestion(action, label) {
  const [dialog, fields, outcome, cancel, confirm] = ["question", "fields", "outcome", "cancel", "confirm"].map(byId);
  setText(byId("question-title"), action.title);
  setText(byId("question-text"), action.text);
  setText(cancel, "Cancel");
  setText(confirm, label);
  fields.replaceChildren(...action.fields());
  fields.disabled = confirm.disabled = confirm.hidden = false;
  outcome.hidden = true;

  let isOpen = true;
  // Returns whether the dialog is still open.
  const say = (text, tone = "") => {
    if (!isOpen) return false;
    outcome.hidden = false;
    setText(outcome, text, tone);
    return true;
  };
  dialog.onclose = () => {
    isOpen = false;
    // It may be a token.
    setText(outcome, "");
  };
  byId("question-form").onsubmit = async (event) => {
    event.preventDefault();
    const answers = Object.fromEntries(new FormData(event.target));
    cancel.focus();
    setText(cancel, "Close");
    fields.disabled = confirm.disabled = true;
    say("Working…");
    try {
      if (say(await action.run(answers, say), "good")) confirm.hidden = true;
    } catch (error) {
      if (say(error.message, "bad")) fields.disabled = confirm.disabled = false;
    }
  };
  dialog.showModal();
}

for (const button of document.querySelectorAll("[data-action]")) {
  button.addEventListener("click", () => askQuestion(ACTIONS[button.dataset.action], button.textContent));
}
byId("cancel").addEventListener("click", () => byId("question").close());
