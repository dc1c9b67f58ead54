cluster: home
machines:
  - {name: n1, address: 192.168.1.1}
  - {name: n2, address: 192.168.1.2}
  - {name: n3, address: 192.168.1.3}
backup: {url: "file:///mnt/backup/home"}
notify: [{ntfy: "https://ntfy.sh/TOPIC"}]
applications:
  guestbook:
    compose: guestbook/compose.yaml
    every_machine: true
    once: scheduler
    release_command: python manage.py migrate
    release_service: web
    health: http://127.0.0.1:8000/health
    address: 192.168.1.50
    listen: [443, 80]
    to: [8443, 8080]
