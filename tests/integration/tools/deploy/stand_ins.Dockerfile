# Debian's builds of the third-party servers, so that the tests need no registry. The context holds `consul`.
FROM python:3.14-slim-bookworm AS servers
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
    nginx postgresql prometheus rabbitmq-server redis-server
COPY consul /usr/local/bin/
STOPSIGNAL SIGKILL

FROM servers AS prometheus
ENTRYPOINT ["prometheus"]

FROM servers AS rabbitmq
USER rabbitmq
# Erlang would spin while it waits.
ENV RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="+sbwt none +sbwtdcpu none +sbwtdio none"
CMD ["/usr/lib/rabbitmq/bin/rabbitmq-server"]

FROM servers AS postgres
RUN install -d -o postgres -m 700 /var/lib/postgresql/data
USER postgres
ENV PGDATA=/var/lib/postgresql/data PATH=/usr/lib/postgresql/15/bin:/usr/bin
CMD echo "$POSTGRES_PASSWORD" > /tmp/password && initdb -U "$POSTGRES_USER" --pwfile /tmp/password --no-sync -E UTF8 \
    && echo "CREATE DATABASE $POSTGRES_DB" | postgres --single -F postgres \
    && echo "host all all all scram-sha-256" >> $PGDATA/pg_hba.conf && exec postgres -h 0.0.0.0

# Kubernetes' pause container, and Grafana, which Debian lacks.
FROM python:3.14-slim-bookworm AS idle
CMD ["python", "-c", "import signal as s; s.signal(s.SIGCHLD, s.SIG_IGN); s.signal(s.SIGTERM, lambda *_: exit()); s.pause()"]
