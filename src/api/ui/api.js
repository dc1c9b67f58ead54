// Asks this node, and asks the operator for the token when the node wants one.

const TOKEN_KEY = "litefs-py-token";
const READ_TIMEOUT_MS = 12e3;
const CHANGE_TIMEOUT_MS = 80e3;

class Refusal extends Error {
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

// The node has no api.token_file if it answers 403, and takes a token of `litefs-py login` all the same.
const wantsToken = (error) => error.code === 401 || error.code === 403;

// The link of `litefs-py login` has the token in its fragment, which a browser sends to nobody.
function takeTokenFromLink() {
  if (!location.hash.startsWith("#token=")) return;
  sessionStorage.setItem(TOKEN_KEY, location.hash.slice("#token=".length));
  history.replaceState(null, "", location.pathname);
  if (byId("login").open) byId("login").close("yes");
}
takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink);

const authorization = (token = sessionStorage.getItem(TOKEN_KEY)) => (token ? { authorization: `Bearer ${token}` } : {});

// Paths are relative, so that the page works below a proxy's prefix. With a body it is a POST.
async function ask(path, body, token) {
  const response = await fetch(path, {
    method: body ? "POST" : "GET",
    headers: authorization(token),
    body: body && JSON.stringify(body),
    cache: "no-store",
    signal: AbortSignal.timeout(body || path.startsWith("backup/") ? CHANGE_TIMEOUT_MS : READ_TIMEOUT_MS),
  }).catch(() => {
    throw new Refusal(0, `The node does not answer.${body ? " It may have done what you asked for." : ""}`);
  });
  const answer = await response.json().catch(() => undefined);
  if (response.ok && answer !== undefined) return answer;
  throw new Refusal(response.status, answer?.error ?? `The node's answer (${response.status}) cannot be read.`);
}

// Resolves to whether the operator has logged in.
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
    if (wantsToken(error) && (await logIn())) return ask(path, body);
    throw error;
  }
}

byId("login-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const token = byId("token").value.trim().replace(/^http.*#token=/, "");
  try {
    if (/[^ -~]/.test(token)) throw new Refusal(401, "this is not the token");
    // This route needs the token also on loopback, and no leader.
    await ask("tokens?timeout=1ms", undefined, token).catch((error) => {
      if (error.code !== 503) throw error;
    });
  } catch (error) {
    return setText(byId("login-error"), error.message);
  }
  sessionStorage.setItem(TOKEN_KEY, token);
  byId("token").value = "";
  byId("login").close("yes");
});

byId("log-out").addEventListener("click", () => {
  sessionStorage.removeItem(TOKEN_KEY);
  location.reload();
});
