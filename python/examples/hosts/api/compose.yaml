services:
  api:
    build: .
    command: uvicorn app:app --host 0.0.0.0 --port 8000
    ports: ["127.0.0.1:8000:8000"]
    volumes: ["data:/data"]
    restart: unless-stopped
volumes:
  data:
