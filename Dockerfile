# Builds Isobar's image from source, for the platform of the builder: `docker build --tag isobar .`
# docs/get-started/install.md describes the image. scripts/release/image.sh makes the same one without a container engine.

FROM docker.io/library/rust:1.100.1-slim-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates g++ git make python3 \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source

# RocksDB and jemalloc rarely change, so they have a layer of their own.
COPY native/source native/source
COPY scripts/native.sh scripts/release-env.sh scripts/
# Podman ignores SHELL, so the commands that need bash name it.
RUN ["bash", "-euo", "pipefail", "-c", "source scripts/release-env.sh && OPT_LEVEL=3 scripts/native.sh"]

COPY . .
# A checkout on Windows has no symbolic links. Of .git, the context has only the references, but git requires this directory.
RUN ln -s helm/isobar/dashboards deploy/grafana \
    && ln -s helm/isobar/rules deploy/rules \
    && if [ -d .git ]; then mkdir .git/objects; fi

# The defaults are the commit of the clone or source archive.
ARG ISOBAR_REVISION
ARG SOURCE_DATE_EPOCH
RUN ["bash", "-euo", "pipefail", "-c", "source scripts/release-env.sh && cargo build --release --locked -p isobar"]

RUN scripts/image-root.sh target/release/isobar /image \
    && chown 65532:65534 /image/var/lib/isobar /image/prometheus

# scripts/release/image.sh reads the settings of this stage.
FROM scratch
COPY --from=build /image /
LABEL org.opencontainers.image.title=isobar org.opencontainers.image.licenses=Apache-2.0
# ISOBAR_IMAGE lets `isobar serve` use the paths of Prometheus's image: crates/cli/src/container.rs.
ENV PATH=/usr/bin ISOBAR_IMAGE=1
# deploy/helm/isobar/values.yaml names this user too.
USER 65532:65532
WORKDIR /var/lib/isobar
VOLUME ["/var/lib/isobar"]
EXPOSE 9090
ENTRYPOINT ["/usr/bin/isobar"]
CMD ["serve"]
