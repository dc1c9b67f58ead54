// Polls the node, also while the page is hidden, because the title of its tab shows the verdict.

const REFRESH_INTERVAL_MS = 1e3;
// That of a hidden page, and the longest one of a visible page.
const SLOW_INTERVAL_MS = 10e3;
// A frozen node does not refuse requests. The page says so after this time.
const SILENCE_MAX_MS = 4e3;

// Ends the present pause.
let refreshNow = () => {};

// Returns how long the node took for its databases.
async function refresh() {
  const began = performance.now();
  const [withTree, histogram] = await Promise.all([ask("databases?tree=true"), askHistogram()]);
  const tree = withTree.find(({ name }) => name === ".litefs-files");
  const databases = withTree.filter((database) => database !== tree);
  const listed = performance.now();
  const [nodes, incidents, restore] = await Promise.all([ask("nodes"), ask("incidents"), ask("restore")]);
  // The verdict is asked for last, because a member that is frozen delays the reports by seconds.
  const status = await ask("cluster");
  const before = new Map(view?.databases.map((database) => [database.name, database]));
  for (const database of databases) {
    const old = before.get(database.name);
    const commits = old?.incarnation === database.incarnation ? txid(database) - txid(old) : 0;
    database.rate = commits > 0 ? (commits * 1e3) / (listed - view.listed) : 0;
  }
  // The doctor syncs the disk and connects to the members, so it runs only when there is a reason.
  const reach = (members) => members?.map((member) => [member.name, member.reachable]).join();
  const wasSilent = byId("cluster").className === "stale";
  const needsDoctor = wasSilent || reach(view?.status.members) !== reach(status.members) || Date.now() > doctorDueMs;
  view = { status, databases, tree, nodes, incidents, restore, listed, answeredMs: Date.now() };
  takeSample(databases.reduce((sum, { rate }) => sum + rate, 0), histogram);
  byId("cluster").className = "";
  showAll();
  reviewLogin(wasSilent);
  if (needsDoctor) showDoctor();
  return listed - began;
}

function showSilence(why) {
  const since = view ? ` What you see is from ${utc(view.answeredMs)}. Every other member has this page, too.` : "";
  setText(byId("verdict"), why + since, "bad");
  byId("cluster").className = "stale";
  document.title = "(!) litefs-py";
}

// A browser slows the timers of a hidden page to one a minute, and stops them in a frozen page or a sleeping machine.
function doubtOldView() {
  const isShownAsCurrent = !byId("cluster").hidden && !byId("cluster").className;
  if (isShownAsCurrent && Date.now() - view.answeredMs > SLOW_INTERVAL_MS + SILENCE_MAX_MS) showSilence("Asking the node…");
}

async function follow() {
  for (let hasOfferedLogin = false; ; ) {
    let tookMs = 0;
    const silence = setTimeout(showSilence, SILENCE_MAX_MS, "The node does not answer.");
    try {
      tookMs = await refresh();
    } catch (error) {
      if (wantsToken(error)) {
        byId("cluster").hidden = true;
        setText(byId("log-out-error"), "");
        setText(byId("verdict"), "Log in to see the cluster.", "");
        document.title = "(?) litefs-py";
        if (!hasOfferedLogin) logIn().then(() => refreshNow());
        hasOfferedLogin = true;
      } else {
        showSilence(error.message);
      }
    }
    clearTimeout(silence);
    // With very many databases, the page takes at most a fifth of the node's time.
    const pauseMs = document.hidden ? SLOW_INTERVAL_MS : Math.min(SLOW_INTERVAL_MS, Math.max(REFRESH_INTERVAL_MS, 4 * tookMs));
    await Promise.race([pause(pauseMs), new Promise((resolve) => (refreshNow = resolve))]);
  }
}

document.addEventListener("visibilitychange", () => {
  doubtOldView();
  refreshNow();
});
document.addEventListener("freeze", () => (document.title = "(?) litefs-py"));
setInterval(() => document.hidden || doubtOldView(), REFRESH_INTERVAL_MS);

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
checkLogin().then(follow);
