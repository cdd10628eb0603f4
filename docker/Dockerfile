# The image of torc: one binary on a slim Debian, not as root.
#
#   make image IMAGE=torc:local                                             compiled inside
#   docker build -f docker/Dockerfile --target prebuilt \
#     --build-arg TORC_BIN=docker/build/torc -t torc:local .                around a binary that is there already
#
# Other people's code, RocksDB above all, is compiled in a layer of its own: after a change of torc's own
# sources a build takes half as long. That layer is made again when a Cargo.toml or Cargo.lock changes.
#
# The prebuilt binary must fit Debian 12: built there, or against a glibc no newer than 2.36. That target
# stands before the build stages, so that the older builder (docker-compose 1.29, DOCKER_BUILDKIT=0), which
# builds every stage up to the target, does not ask for the Rust image. To compile inside with that one, a file
# docker/build/torc has to be there, if only an empty one. `make image` and `make up` create it.
ARG DEBIAN_IMAGE=debian:12.11-slim

FROM ${DEBIAN_IMAGE} AS base
RUN groupadd --gid 10001 torc \
 && useradd --uid 10001 --gid torc --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin torc \
 && install -d -o torc -g torc -m 0700 /data /pki /issued /issued/node-1 /issued/node-2 /issued/node-3 /issued/added \
 && install -d -o torc -g torc -m 0755 /issued/ca /issued/nginx
ENV TORC_DATA=/data TORC_NODE_URL=127.0.0.1:8081 TORC_ADMIN_URL=127.0.0.1:9081
# A node without --pki keeps its development CA here, because the user has no home directory.
ENV XDG_DATA_HOME=/data
# By number: an orchestrator that insists on another user than root cannot look names up.
USER 10001:10001
VOLUME /data
# Data and admin listener, and peers (QUIC).
EXPOSE 8081/tcp 9081/tcp 7081/udp
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 CMD ["torc", "health", "--container"]
ENTRYPOINT ["torc"]
CMD ["serve"]

FROM base AS prebuilt
ARG TORC_BIN=docker/build/torc
COPY ${TORC_BIN} /usr/local/bin/torc

# What decides how other people's code is compiled: the manifests, with empty sources in the place of ours.
FROM ${DEBIAN_IMAGE} AS outline
WORKDIR /outline
COPY . .
RUN find . -type f ! -name 'Cargo.*' ! -path './.cargo/*' ! -path ./scripts/env.sh ! -path './scripts/rocksdb-c++' \
      ! -path ./scripts/release.sh ! -path ./scripts/stable-rustc ! -path './scripts/profile/*' \
      ! -path '*/src/lib.rs' ! -path '*/src/main.rs' ! -path '*/benches/*.rs' -delete \
 && find . -type d -empty -delete \
 && find . -name '*.rs' -exec sh -c 'for file; do echo "fn main() { }" >"$file"; done' sh {} +

# The compiler that scripts/profile fits.
FROM rust:1.95-bookworm AS dependencies
RUN apt-get update \
 && apt-get install -y --no-install-recommends libclang1 \
 && rm -rf /var/lib/apt/lists/*
ENV CARGO_TARGET_DIR=/target
WORKDIR /src
COPY --from=outline /outline .
RUN scripts/release.sh --locked -p torc

FROM dependencies AS build
COPY . .
# For `torc --version`: the build context has no git history.
ARG BUILD_COMMIT
# Cargo goes by the time of a file, and the empty ones are younger than ours.
RUN find . -name '*.rs' -exec touch {} + \
 && scripts/release.sh --locked -p torc \
 && strip --strip-debug -o /torc /target/release/torc

FROM base AS runtime
COPY --from=build /torc /usr/local/bin/torc
# For TLS to S3 and to managed side services.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
