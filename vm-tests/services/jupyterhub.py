# machines: n1 n2
# engines: embedded
# wants: docker
# packages: jupyterhub jupyter-server
# JupyterHub is written in Python, and its proxy in Node.js. Its user gets a token once, and saves a file in her own server in each job.
SETTINGS = """
c.Authenticator.allowed_users = {"ada"}
c.Spawner.http_timeout = c.Spawner.start_timeout = 180
"""
API = "curl -sSf http://localhost:8000"
LOGIN = json.dumps({"auth": {"username": "ada", "password": PASSWORD}})
tokens = []


def job(node, number):
    node.wait_until_succeeds(f"{API}/hub/api/", timeout=180)
    if number == 1:
        tokens.append(
            json.loads(node.succeed(f"{API}/hub/api/users/ada/tokens -d '{LOGIN}'"))["token"]
        )
    as_ada = f"-H 'Authorization: token {tokens[0]}'"
    if not json.loads(node.succeed(f"{API}/hub/api/user {as_ada}"))["server"]:
        node.succeed(f"{API}/hub/api/users/ada/server -X POST {as_ada}", timeout=180)
    files = f"{API}/user/ada/api/contents"
    node.wait_until_succeeds(f"{files} {as_ada} | grep -w directory", timeout=180)
    note = json.dumps({"type": "file", "format": "text", "content": "text"})
    node.succeed(f"{files}/note{number} -X PUT -d '{note}' {as_ada}")
    listed = json.loads(node.succeed(f"{files} {as_ada}"))["content"]
    t.assertEqual(sorted(it["name"] for it in listed), up_to(number, "note{}"))


prepare(
    f"echo '{SETTINGS}' >> /etc/jupyterhub/jupyterhub_config.py", "systemctl restart jupyterhub"
)
live("jupyterhub", job)
