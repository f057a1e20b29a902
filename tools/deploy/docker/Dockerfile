# One image for masters, workers and clusterctl. From the root of the checkout:
#   docker build -f tools/deploy/docker/Dockerfile -t fleet-coordinator .
# APT_PACKAGES adds programs for the sandbox. For ctx.browser, add "browser" to EXTRAS and set APT_PACKAGES=chromium-headless-shell.
ARG BASE=python:3.14-slim-bookworm
FROM $BASE AS build
ARG EXTRAS=bedrock,kubernetes,llm,postgres,rabbitmq,redis,residents,s3
COPY . /source
RUN python -m venv /opt/venv \
    && /opt/venv/bin/python /source/tools/dev/bootstrap.py install "server,$EXTRAS"

FROM $BASE
ARG APT_PACKAGES=""
RUN apt-get update && apt-get install -y --no-install-recommends bubblewrap curl $APT_PACKAGES \
    && rm -rf /var/lib/apt/lists/*
RUN groupadd --gid 10001 fleet && useradd --uid 10001 --gid fleet --home-dir /data fleet \
    && install -d -o fleet -g fleet /data
COPY --from=build /opt/venv /opt/venv
# gateway_tls is left to the configuration, which a variable here would override. Without it, a worker does not start.
ENV PATH=/opt/venv/bin:/usr/local/bin:/usr/bin:/bin \
    HOME=/data \
    CLUSTER__CLUSTER__DATA_DIRECTORY=/data \
    CLUSTER__SECURITY__DIRECTORY=/data/certificates \
    CLUSTER__WORKER__GRPC_ADDRESS=0.0.0.0:7301 \
    CLUSTER__WORKER__HTTP_ADDRESS=0.0.0.0:7401 \
    CLUSTER__WORKER__GATEWAY_ADDRESS=0.0.0.0:7501
# Workers import the application from here.
WORKDIR /app
USER 10001:10001
EXPOSE 7101 7151 7201 7301 7351 7401 7501 7551
CMD ["worker-agent"]
