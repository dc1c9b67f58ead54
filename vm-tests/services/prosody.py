# machines: n1 n2
# engines: embedded
# wants: docker
# packages: prosody
# Prosody gets a further account in each job, whose owner becomes a contact of the first one.
CERTIFICATE = """
cd /etc/prosody/certs
test -e /share/localhost.key || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost -keyout /share/localhost.key -out /share/localhost.crt
install -o prosody -m 600 /share/localhost.key /share/localhost.crt .
systemctl restart prosody
"""
CLIENT = r"""
import base64, re, socket, ssl, sys
password, contact = sys.argv[1:]
server = socket.create_connection(("localhost", 5222), timeout=60)
def ask(request, end):
    server.sendall(request.encode())
    answer = ""
    while not re.search(end, answer):
        answer += server.recv(10000).decode() or sys.exit(answer)
        assert "<failure" not in answer, answer
    return answer
def begin():
    ask("<stream:stream to='localhost' version='1.0' xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams'>", "</stream:features>")
begin()
ask("<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>", "<proceed")
server = ssl.create_default_context(cafile="/share/localhost.crt").wrap_socket(server, server_hostname="localhost")
begin()
login = base64.b64encode(f"\0user1\0{password}".encode()).decode()
ask(f"<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>{login}</auth>", "<success")
begin()
ask("<iq type='set' id='bind'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>", "</iq>")
ask(f"<iq type='set' id='add'><query xmlns='jabber:iq:roster'><item jid='{contact}@localhost'/></query></iq>", "id='add'")
print(*sorted(re.findall(r"jid='(\w+)@", ask("<iq type='get' id='all'><query xmlns='jabber:iq:roster'/></iq>", "</iq>"))))
"""


def job(node, number):
    until_listening(node, 5222)
    for name in ["user1"] * (number == 1) + [f"friend{number}"]:
        node.succeed(f"prosodyctl register {name} localhost {PASSWORD} 2>&1")
    contacts = python(node, CLIENT, PASSWORD, f"friend{number}")
    t.assertEqual(contacts.split(), up_to(number, "friend{}"))


prepare(CERTIFICATE)
live("prosody", job)
