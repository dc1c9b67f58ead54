# machines: n1 n2 n3
# engines: embedded
# wants: docker servers
# follows: servers
# Seven more servers of Debian, with the settings that their manuals ask for.
MQTT = "-h 127.0.0.1 -t words/{}"
DAV = "curl -sf -u ada:secret http://127.0.0.1:5232/ada"
QUERY = "curl -sf http://127.0.0.1:9090/api/v1/query -d query=up -d time="
CERTIFICATE = "openssl s_client -connect 127.0.0.1:64738 </dev/null 2>/dev/null | openssl x509"
PDNS = "/var/lib/powerdns/pdns.sqlite3"

live(
    Server(
        "mariadb", "mariadb-server", "mysql", ["/var/lib/mysql"],
        put="""mariadb -e "create database if not exists d; create table if not exists d.t(w text); insert into d.t values ('{}')" """,
        get="mariadb -Ne 'select * from d.t' | grep -x {}",
    ),
    Server(
        "prometheus", "prometheus", "prometheus", ["/var/lib/prometheus"],
        put=f"date +%s > /share/time-{{}}; {QUERY}$(cat /share/time-{{}}) | grep -F '\"1\"]'",
        get=f"{QUERY}$(cat /share/time-{{}}) | grep -F '\"1\"]'",
        is_durable=False,
    ),
    Server(
        "mosquitto", "mosquitto", "mosquitto", ["/var/lib/mosquitto"],
        put=f"mosquitto_pub {MQTT} -q 1 -r -m {{}}",
        get=f"mosquitto_sub {MQTT} -C 1 -W 2",
        is_durable=False,
    ),
    Server(
        "radicale", "radicale", "radicale", ["/var/lib/radicale"],
        configure=(
            r"printf '[auth]\ntype = none\n[rights]\ntype = authenticated\n' > /etc/radicale/config; "
            "chown -R radicale: /var/lib/radicale"
        ),
        put=f"{DAV}/{{}}/ -X MKCALENDAR",
        get=f"{DAV}/{{}}/ | grep VCALENDAR",
        is_restarted=False,
    ),
    Server(
        "pdns", "pdns-server", "pdns", ["/var/lib/powerdns"],
        configure=(
            rf"printf 'launch=gsqlite3\ngsqlite3-database={PDNS}\nzone-cache-refresh-interval=0\nlocal-port=5300\n' "
            "> /etc/powerdns/pdns.d/sqlite.conf; rm -f /etc/powerdns/pdns.d/bind.conf; "
            f"sqlite3 {PDNS} < /usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql; chown -R pdns: /var/lib/powerdns"
        ),
        put="runuser -u pdns -- pdnsutil create-zone {}.example",
        get="dig +short -p 5300 @127.0.0.1 {}.example SOA | grep hostmaster",
        is_restarted=False,
    ),
    Server(
        "mumble-server", "mumble-server", "mumble-server", ["/var/lib/mumble-server"],
        configure="echo autobanAttempts=0 | sed -i '1r /dev/stdin' /etc/mumble/mumble-server.ini",
        put=f"{CERTIFICATE} > /share/certificate-{{}}",
        get=f"{CERTIFICATE} | cmp - /share/certificate-{{}}",
    ),
    Server(
        "ntfy", "ntfy", "_ntfy", ["/var/cache/ntfy"],
        configure=(
            r"printf 'listen-http: :2586\ncache-file: /var/cache/ntfy/cache.db\n' > /etc/ntfy/server.yml; "
            "install -d -o _ntfy -g _ntfy /var/cache/ntfy"
        ),
        put="curl -sf -d {} http://127.0.0.1:2586/words",
        get="curl -sf 'http://127.0.0.1:2586/words/json?poll=1' | grep -w {}",
    ),
)  # fmt: skip
