FROM python:3.15-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir --requirement requirements.txt && install -d -o www-data /data
COPY --chown=www-data . .
USER www-data
