// Asks this node, and asks the operator for the token when the node wants one.

const TOKEN_KEY = "litefs-py-token";
const READ_TIMEOUT_MS = 12e3;
const CHANGE_TIMEOUT_MS = 80e3;

// A failed request. `code` is its HTTP status, or 0 if the node has not answered.
class Refusal extends Error {
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

// 403 means that the node has no api.token_file. A token of `litefs-py login` still works there, so it counts like 401.
const wantsToken = (error) => error.code === 401 || error.code === 403;

const BAD_TOKEN = "This node does not accept that. A link works only on the node that made it, for 12 hours, and until " +
  "you log out or the node restarts. Run litefs-py login there for a new one.";

function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
  [byId("log-in").hidden, byId("log-out").hidden] = [Boolean(token), !token];
}

// Keeps the token if the node accepts it, and otherwise says why not.
async function tryToken(token) {
  try {
    if (!/^[ -~]+$/.test(token)) throw new Refusal(401, BAD_TOKEN);
    await ask("logins/current", undefined, token);
  } catch (error) {
    logIn();
    return setText(byId("login-error"), wantsToken(error) ? BAD_TOKEN : error.message);
  }
  setToken(token);
  byId("token").value = "";
  if (byId("login").open) byId("login").close("yes");
}

// The link of `litefs-py login` has the token in its fragment, which a browser sends to nobody.
async function checkLogin() {
  const stored = sessionStorage.getItem(TOKEN_KEY);
  setToken(stored);
  if (location.hash.startsWith("#token=")) {
    const token = location.hash.slice("#token=".length);
    history.replaceState(null, "", location.pathname);
    await tryToken(token);
  } else if (stored) {
    // A refusal makes `ask` forget the token.
    await ask("logins/current").catch(() => {});
  }
}
addEventListener("hashchange", checkLogin);

const authorization = (token = sessionStorage.getItem(TOKEN_KEY)) => (token ? { authorization: `Bearer ${token}` } : {});

// Paths are relative, so that the page works below a proxy's prefix. With a body it is a POST. A path in backup/ gets the long
// timeout too, because the node has to read the backup target for it.
async function ask(path, body, token = sessionStorage.getItem(TOKEN_KEY), method = body ? "POST" : "GET") {
  const response = await fetch(path, {
    method,
    headers: authorization(token),
    body: body && JSON.stringify(body),
    cache: "no-store",
    signal: AbortSignal.timeout(body || path.startsWith("backup/") ? CHANGE_TIMEOUT_MS : READ_TIMEOUT_MS),
  }).catch(() => {
    throw new Refusal(0, `The node does not answer.${body ? " It may have done what you asked for." : ""}`);
  });
  const answer = await response.json().catch(() => undefined);
  if (response.ok && answer !== undefined) return answer;
  const refusal = new Refusal(response.status, answer?.error ?? `The node's answer (${response.status}) cannot be read.`);
  if (wantsToken(refusal) && token === sessionStorage.getItem(TOKEN_KEY)) setToken(null);
  throw refusal;
}

// Opens the login dialog, and resolves to whether the operator has logged in when it closes.
function logIn() {
  const dialog = byId("login");
  if (!dialog.open) {
    dialog.returnValue = "";
    setText(byId("login-error"), "");
    dialog.showModal();
  }
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true });
  });
}

// The node refuses a request without the token before it does anything, so a second try is safe.
async function askAsOperator(path, body) {
  try {
    return await ask(path, body);
  } catch (error) {
    if (!wantsToken(error)) throw error;
    if (await logIn()) return ask(path, body);
    throw new Error("Nothing was done, because you have not logged in.");
  }
}

byId("login-form").addEventListener("submit", (event) => {
  event.preventDefault();
  tryToken(byId("token").value.trim().replace(/^http.*#token=/, ""));
});
byId("login-cancel").addEventListener("click", () => byId("login").close());
byId("log-in").addEventListener("click", async () => {
  // This button is hidden then, and would lose the focus.
  if (await logIn()) byId("log-out").focus();
});

async function logOut() {
  try {
    await ask("logins/current", undefined, undefined, "DELETE");
  } catch (error) {
    if (!wantsToken(error)) return setText(byId("log-out-error"), `You are still logged in. ${error.message}`);
  }
  setToken(null);
  location.reload();
}
byId("log-out").addEventListener("click", logOut);

// Call this when the node has answered. It repeats a logout that has failed, and notices a login that a restart has ended.
function reviewLogin(wasSilent) {
  // The error message stays on the page for as long as a logout is outstanding.
  if (byId("log-out-error").textContent) logOut();
  else if (wasSilent) checkLogin();
}
