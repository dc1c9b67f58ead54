# machines: n1 n2
# engines: embedded
# wants: docker
# packages: dokuwiki apache2 libapache2-mod-php
# DokuWiki in Apache with PHP. Its user logs in once, and writes a page in each job.
WIKI = "curl -sf -b /share/cookies -c /share/cookies http://localhost/dokuwiki/doku.php"
ACCOUNT = f'echo "ada:$(openssl passwd -6 {PASSWORD}):Ada:ada@localhost:user" > /var/lib/dokuwiki/acl/users.auth.php'


def job(node, number):
    until_listening(node, 80)
    if number == 1:
        node.succeed(f"{WIKI} -d do=login -d u=ada -d p={PASSWORD}")
    form = node.succeed(f"{WIKI} -d id=page{number} -d do=edit")
    t.assertIn("Logged in as", form)
    token = re.search(r'name="sectok" value="(\w+)"', form)[1]
    node.succeed(f"{WIKI} -d id=page{number} -d do=save -d sectok={token} -d wikitext=text{number}")
    texts = [node.succeed(f"{WIKI} -d do=export_raw -d id={it}") for it in up_to(number, "page{}")]
    t.assertEqual(texts, up_to(number, "text{}"))


prepare()
n1.succeed(ACCOUNT, "chown www-data /var/lib/dokuwiki/acl/users.auth.php")
live("apache2", job)
