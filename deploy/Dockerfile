# One image for every role: docker run magnetar broker --set id=broker0 --set metadata=etcd://...
# Build it in the root of the checkout: docker build --file deploy/Dockerfile --tag magnetar:local .

FROM python:3.14.8-slim-bookworm AS build
# The extras of pyproject.toml to install. With only `server`, the image is smaller and cannot run pipelines.
ARG EXTRAS=server,pipelines,functions,postgres,schemas
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY proto/magnetar proto/magnetar
COPY metadata/magnetar metadata/magnetar
COPY bookies/magnetar bookies/magnetar
COPY serving/magnetar serving/magnetar
COPY client/magnetar client/magnetar
RUN python -m pip wheel --no-cache-dir --no-deps --wheel-dir /wheels . \
    && python -m venv /opt/magnetar \
    && wheel="$(ls /wheels/magnetar-*.whl)" \
    && /opt/magnetar/bin/python -m pip install --no-cache-dir "${wheel}[${EXTRAS}]" \
    && /opt/magnetar/bin/magnetar --version

FROM python:3.14.8-slim-bookworm
LABEL org.opencontainers.image.title="magnetar" \
      org.opencontainers.image.description="A streaming platform in Python: brokers, bookies, metadata server, command" \
      org.opencontainers.image.licenses="Apache-2.0"
# The user id is fixed, so that a new image can use existing volumes. The directories are created with that owner
# because a new named volume inherits the owner of its mount point. Any other user id can enter the working directory.
RUN groupadd --system --gid 65530 magnetar \
    && useradd --system --uid 65530 --gid magnetar --home-dir /var/lib/magnetar --shell /usr/sbin/nologin magnetar \
    && install --directory --owner magnetar --group magnetar --mode 0755 /var/lib/magnetar /var/lib/magnetar-failure
# The base image has no bytecode for the standard library, so every command and probe would compile its imports again.
RUN python -m compileall -q -x '/(site-packages|tests?)/' "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
COPY --from=build /opt/magnetar /opt/magnetar
ENV PATH=/opt/magnetar/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    READYZ=http://127.0.0.1:7651/readyz
USER 65530:65530
WORKDIR /var/lib/magnetar
# Brokers listen on 7650, bookies on 7660 and the metadata server on 2379. Each serves HTTP on its port + 1.
# A gateway serves HTTP on 7630 and gRPC on 7631.
EXPOSE 7630 7631 7650 7651 7660 7661 2379 2380
STOPSIGNAL SIGTERM
# Set READYZ unless the container runs a broker on the default port. The check bypasses any configured HTTP proxy.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 \
    CMD ["python", "-c", "import os, urllib.request as r; r.build_opener(r.ProxyHandler({})).open(os.environ['READYZ'], timeout=4)"]
# The entry point runs without a shell, so that the server receives signals directly.
ENTRYPOINT ["magnetar"]
CMD ["--help"]
