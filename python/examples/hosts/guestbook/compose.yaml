x-django: &django
  image: guestbook
  env_file: .env
  volumes: ["data:/data"]
  restart: unless-stopped
  init: true

services:
  web:
    <<: *django
    build: .
    command: gunicorn --bind :8000 --workers 2 --no-control-socket mysite.wsgi
    ports: ["127.0.0.1:8000:8000"]
  worker:
    <<: *django
    command: python manage.py db_worker
  scheduler:
    <<: *django
    command: sh -c 'while python manage.py prune_db_task_results; do sleep 3600; done'
  caddy:
    image: caddy:2
    env_file: .env
    volumes: ["./Caddyfile:/etc/caddy/Caddyfile:ro", "certificates:/data"]
    tmpfs: /config
    ports: ["127.0.0.1:8443:443", "127.0.0.1:8080:80"]
    restart: unless-stopped
    depends_on: [web]

volumes:
  data:
  certificates:
