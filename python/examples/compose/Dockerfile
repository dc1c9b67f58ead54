FROM python:3.15-slim

# LiteFS mounts through fusermount3. The default engine does not need it.
RUN apt-get update && apt-get install --yes --no-install-recommends fuse3 && rm -rf /var/lib/apt/lists/*

COPY requirements.txt /app/
RUN pip install --no-cache-dir --requirement /app/requirements.txt
# --no-index makes sure that these two are the wheels of `make wheels`.
RUN --mount=from=wheels,target=/wheels pip install --no-index --find-links /wheels litefs-django && litefs-py --version

WORKDIR /app
COPY . .
# The server's user must be able to read the project, whatever the umask of the checkout.
RUN chmod -R a+rX .

# With this, `docker compose exec n1 litefs-py status` finds the node.
ENV LITEFS_PY_CONFIG=/var/lib/litefs-py/config.yml
HEALTHCHECK --interval=10s --timeout=10s --start-period=10m \
    CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/health/readiness')"]
CMD ["python", "manage.py", "litefs_serve", "--", "gunicorn", "--bind", ":8000", "--threads", "8", "--no-control-socket", "mysite.wsgi"]
