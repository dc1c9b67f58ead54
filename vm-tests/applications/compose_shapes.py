# machines: n1 n2 n3
# engines: embedded
# wants: docker
# A project in the shape of each of twelve popular applications runs plainly, is added, and moves with its data. Their
# images are replaced by the counter, which keeps its database where the application has its data.
USR = "/usr:/usr:ro"
# For each one: how its image starts, its data in the container, the options of `app add`, and its files.
SHAPES = {
    "vaultwarden": ("plain", "/data", "", {"compose.yaml": f"""
        services:
          vaultwarden:
            image: vaultwarden
            container_name: vaultwarden
            restart: unless-stopped
            environment: {{DOMAIN: "https://vw.example.org"}}
            volumes: [{USR}, ./vw-data/:/data/]
            ports: [127.0.0.1:8080:8080]
    """}),
    "uptime-kuma": ("plain", "/app/data", "", {"docker-compose.yml": f"""
        version: '3.8'
        services:
          uptime-kuma:
            image: uptime-kuma
            init: true
            restart: always
            volumes: [{USR}, ./data:/app/data]
            ports: ["8080:8080"]
    """.replace("\n", "\r\n")}),
    "headscale": ("plain", "/var/lib/headscale", "", {"config/config.yaml": "", "compose.yml": f"""
        services:
          headscale:
            image: headscale
            restart: unless-stopped
            read_only: true
            ports: ["127.0.0.1:8080:8080", "127.0.0.1:9090:9090"]
            volumes:
              - {USR}
              - ./config:/etc/headscale:ro
              - ./lib:/var/lib/headscale
              - ./run:/run/headscale
    """}),
    "open-webui": ("plain", "/app/backend/data", "", {".env": "OPEN_WEBUI_PORT=8080", "docker-compose.yaml": f"""
        services:
          ollama:
            image: sidecar
            tty: true
            pull_policy: missing
            restart: unless-stopped
            volumes: [{USR}, ollama:/root/.ollama]
          open-webui:
            image: open-webui:${{WEBUI_DOCKER_TAG-latest}}
            depends_on: [ollama]
            ports: ["${{OPEN_WEBUI_PORT-3000}}:8080"]
            extra_hosts: [host.docker.internal:host-gateway]
            restart: unless-stopped
            volumes: [{USR}, open-webui:/app/backend/data]
        volumes: {{ollama: {{}}, open-webui: {{}}}}
    """}),
    "jellyfin": ("plain", "/config", "--replicate /srv/jellyfin/config --local /srv/jellyfin/cache", {"compose.yaml": f"""
        services:
          jellyfin:
            image: jellyfin
            user: 1000:1000
            ports: [8080:8080/tcp, 8053:8053/udp]
            restart: unless-stopped
            volumes:
              - {USR}
              - /srv/jellyfin/config:/config
              - /srv/jellyfin/cache:/cache
              - {{type: bind, source: /srv/media, target: /media, read_only: true}}
    """}),
    "n8n": ("user", "/home/node/.n8n", "--replicate n8n_data --replicate proxy_data", {"proxy/Caddyfile": "", "compose.yaml": f"""
        x-shared: &shared
          image: sidecar
          restart: always
        services:
          proxy:
            <<: *shared
            volumes: [{USR}, proxy_data:/data, ./proxy/Caddyfile:/etc/Caddyfile]
          init:
            image: sidecar
            command: "true"
            volumes: [{USR}]
          n8n:
            <<: *shared
            image: n8n
            depends_on: {{init: {{condition: service_completed_successfully}}}}
            ports: ["8080:8080"]
            volumes: [{USR}, n8n_data:/home/node/.n8n, ./local-files:/files]
        volumes: {{n8n_data: {{external: true}}, proxy_data: {{external: true}}}}
    """}),
    "forgejo": ("s6", "/data", "", {"docker-compose.yml": f"""\ufeff
        networks: {{forgejo: {{external: false}}}}
        services:
          server:
            image: forgejo
            environment: [USER_UID=1000, USER_GID=1000]
            restart: always
            networks: [forgejo]
            volumes: [{USR}, ./forgejo:/data, /etc/localtime:/etc/localtime:ro]
            ports: ["8080:8080", "222:22"]
    """}),
    "pi-hole": ("plain", "/etc/pihole", "", {"password": "secret", "compose.yaml": f"""
        services:
          pihole:
            image: pi-hole
            ports: ["53:53/tcp", "53:8053/udp", "8080:8080/tcp", "443:443/tcp"]
            cap_add: [NET_ADMIN]
            secrets: [password]
            restart: unless-stopped
            volumes: [{USR}, './etc-pihole:/etc/pihole']
        secrets: {{password: {{file: ./password}}}}
    """}),
    "sonarr": ("s6", "/config", "--replicate /srv/sonarr --local /srv/media", {"compose.yaml": f"""
        services:
          sonarr:
            image: sonarr
            environment: [PUID=1000, PGID=1000]
            volumes: [{USR}, /srv/sonarr:/config, /srv/media:/tv]
            ports: [8080:8080]
            restart: unless-stopped
    """}),
    "home-assistant": ("s6", "/config", "--replicate /srv/home-assistant", {"compose.yaml": f"""
        services:
          homeassistant:
            image: home-assistant
            volumes: [{USR}, /srv/home-assistant:/config, /run/dbus:/run/dbus:ro]
            restart: unless-stopped
            cap_add: [NET_ADMIN, NET_RAW]
            network_mode: host
            stop_grace_period: 60s
    """}),
    "paperless": ("s6", "/opt/paperless/data", "--local ./consume", {"docker-compose.env": "A=b", ".env": "COMPOSE_PROJECT_NAME=documents", "docker-compose.yml": f"""
        services:
          broker:
            image: sidecar
            restart: unless-stopped
            volumes: [{USR}, redisdata:/data]
            healthcheck: {{test: [CMD, redis-cli, ping], interval: 1s}}
          webserver:
            image: paperless
            restart: unless-stopped
            depends_on: {{broker: {{condition: service_healthy}}}}
            ports: ["8080:8080"]
            env_file: docker-compose.env
            volumes:
              - {USR}
              - data:/opt/paperless/data
              - media:/opt/paperless/media
              - ./export:/opt/paperless/export
              - ./consume:/opt/paperless/consume
        volumes: {{data: null, media: null, redisdata: null}}
    """}),
    "proxy-manager": ("s6", "/data", "", {"compose.override.yaml": "services: {app: {ports: ['8080:8080']}}", "compose.yaml": f"""
        services:
          app:
            image: proxy-manager
            restart: unless-stopped
            ports: ['80:80', '443:443']
            volumes: [{USR}, ./data:/data, ./letsencrypt:/etc/letsencrypt]
    """}),
}  # fmt: skip
# The counter runs as user 1000 in these.
OWNED = "/srv/jellyfin/config /srv/sonarr /srv/home-assistant /root/forgejo/forgejo /root/proxy-manager/data"

set_up(n1, n2, n3)
serve(n2, n3)
n1.succeed(f"install -d -o 1000 -g 1000 {OWNED}")
for node in machines:
    node.succeed("mkdir -p /srv/media /srv/jellyfin/cache")
    node.succeed("test -e /etc/localtime || touch /etc/localtime")
make_image(n1, "sidecar", 'CMD ["redis-server", "--save", ""]', "ENV PATH=/usr/bin")
n1.succeed("docker volume create n8n_data; docker volume create proxy_data")

for name, (start, data, options, files) in SHAPES.items():
    with subtest(name):
        counter = f"python3 /usr/local/share/counter.py {data}"
        owned = f"install -d -o 1000 -g 1000 .{data}"
        if start == "s6":
            make_s6_image(n1, name, counter, owned)
        else:
            user = ["USER 1000"] if start == "user" else []
            changes = [f"CMD {json.dumps(counter.split())}", "ENV PATH=/usr/bin", *user]
            make_image(n1, name, *changes, prepare=owned)
        for file, text in files.items():
            # `put` would remove the carriage returns and the indentation after a byte order mark.
            mark, lines = ("\ufeff", text[1:]) if text.startswith("\ufeff") else ("", text)
            content = mark + textwrap.dedent(lines.replace("\r", ""))
            content = content.replace("\n", "\r\n") if "\r" in text else content
            path = f"/root/{name}/{file}"
            n1.succeed(f"mkdir -p $(dirname {path}); printf %s {shlex.quote(content)} > {path}")
        n1.succeed(f"cd /root/{name}; docker compose up --detach 2>&1")
        t.assertEqual(count(n1, "127.0.0.1:8080")[:2], (1, "n1"))
        said(n1, f"cd /root/{name}; litefs-py app add {name} --compose . {options} --yes")
        t.assertEqual(count(n1, "127.0.0.1:8080")[:2], (2, "n1"))
        n1.succeed(f"litefs-py app move {name} --to n2", timeout=70)
        t.assertEqual(count(n2, "127.0.0.1:8080")[:2], (3, "n2"))
        t.assertNotIn("not protected", n1.succeed("litefs-py app list"))
        start = said(n3, f"litefs-py app remove {name} --copy-to /root/{name}-back --yes")
        n3.succeed(f"({start.splitlines()[-1]}) 2>&1")
        t.assertEqual(count(n3, "127.0.0.1:8080")[:2], (4, "n3"))
        n3.succeed("docker rm --force $(docker ps --all --quiet); docker network prune --force")
