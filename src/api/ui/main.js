// Polls the node while the page is visible.

const REFRESH_INTERVAL_MS = 1e3;
// A frozen node does not refuse requests. The page says so after this time.
const SILENCE_MAX_MS = 4e3;

// Returns how long the node took for its databases.
async function refresh() {
  const began = performance.now();
  const [status, withTree, histogram] = await Promise.all([ask("cluster"), ask("databases?tree=true"), askHistogram()]);
  const tree = withTree.find(({ name }) => name === ".litefs-files");
  const databases = withTree.filter((database) => database !== tree);
  const listed = performance.now();
  const [nodes, history, restore] = await Promise.all([ask("nodes"), ask("history"), ask("restore")]);
  const before = new Map(view?.databases.map((database) => [database.name, database]));
  for (const database of databases) {
    const old = before.get(database.name);
    const commits = old?.incarnation === database.incarnation ? txid(database) - txid(old) : 0;
    database.rate = commits > 0 ? (commits * 1e3) / (listed - view.listed) : 0;
  }
  // The doctor syncs the disk and connects to the members, so it runs only when there is a reason.
  const reach = (members) => members?.map((member) => [member.name, member.reachable]).join();
  const needsDoctor = reach(view?.status.members) !== reach(status.members);
  view = { status, databases, tree, nodes, history, restore, listed, answeredMs: Date.now() };
  takeSample(databases.reduce((sum, { rate }) => sum + rate, 0), histogram);
  byId("cluster").className = "";
  showAll();
  if (needsDoctor) showDoctor();
  return listed - began;
}

function showSilence(why) {
  const since = view ? ` What you see is from ${utc(view.answeredMs)}. Every other member has this page, too.` : "";
  setText(byId("verdict"), why + since, "bad");
  byId("cluster").className = "stale";
  document.title = "(!) litefs-py";
}

async function follow() {
  for (;;) {
    let tookMs = 0;
    const silence = setTimeout(showSilence, SILENCE_MAX_MS, "The node does not answer.");
    try {
      if (!document.hidden || !view) tookMs = await refresh().finally(() => clearTimeout(silence));
    } catch (error) {
      if (wantsToken(error)) {
        byId("cluster").hidden = true;
        setText(byId("verdict"), "Log in to see the cluster.", "");
        if (await logIn()) continue;
      } else {
        showSilence(error.message);
      }
    }
    clearTimeout(silence);
    // With very many databases, the page takes at most a fifth of the node's time.
    await pause(Math.min(10e3, Math.max(REFRESH_INTERVAL_MS, 4 * tookMs)));
  }
}

for (const id of ["find", "order"]) {
  byId(id).addEventListener("input", () => {
    databasesShown = DATABASES_PER_PAGE;
    showDatabases();
  });
}
byId("more").addEventListener("click", () => {
  databasesShown *= 4;
  showDatabases();
});
byId("doctor-again").addEventListener("click", showDoctor);
follow();
followEvents();
