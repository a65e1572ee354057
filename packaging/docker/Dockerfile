# The Optimus image: server, agent and CLI. Build it with BuildKit from the root of the repository.
#
#   docker build -f packaging/docker/Dockerfile -t optimus .                      # from source
#   docker build -f packaging/docker/Dockerfile -t optimus --target prebuilt .    # from dist/bin/{amd64,arm64}/

ARG NODE_IMAGE=node:26-bookworm-slim
# The runtime's glibc must be at least as new as this image's.
ARG RUST_IMAGE=rust:1.100-slim-bookworm
# Process workloads run in the image's userland, so the base is a distribution with a shell. Any image based on Debian or Ubuntu works.
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM --platform=$BUILDPLATFORM ${NODE_IMAGE} AS console
WORKDIR /src/web
COPY web/package.json web/package-lock.json ./
# `npm ci` refuses a lock file that lacks the optional packages of other platforms.
RUN npm install --no-save --no-audit --no-fund
COPY docs/reference/openapi-v1.json /src/docs/reference/
COPY web ./
RUN npm run types && npm run build

FROM ${RUST_IMAGE} AS build
WORKDIR /src
COPY . .
COPY --from=console /src/web/dist/site web/dist/site
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    OPTIMUS_REQUIRE_CONSOLE=1 cargo build --release --locked --package optimus --bins \
    && install -D -t /out target/release/optimus target/release/optimus-runner

FROM ${RUNTIME_IMAGE} AS runtime
# New volumes inherit the owner and mode of these directories. Workloads run as their own users, who must traverse /var/lib/optimus.
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends git openssh-client tini \
       ca-certificates libatomic1 libgcc-s1 libstdc++6 netbase nftables tzdata zlib1g \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 65532 optimus \
    && useradd --uid 65532 --gid 65532 --no-log-init --home-dir /home/optimus --shell /usr/sbin/nologin optimus \
    && install -d -m 0711 /var/lib/optimus /var/lib/optimus/agent \
    && install -d -m 0700 -o 65532 -g 65532 /var/lib/optimus/server \
    && install -d -m 0750 -o 65532 -g 65532 /home/optimus
COPY LICENSE-APACHE LICENSE-MIT /usr/share/licenses/optimus/
COPY --chmod=755 packaging/docker/entrypoint /usr/local/bin/optimus-entrypoint
LABEL org.opencontainers.image.title="Optimus" \
      org.opencontainers.image.description="Self-hosted orchestrator: server, agent and CLI" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
USER 65532:65532
EXPOSE 7600/tcp 7601/udp
# Replicas end with the container, so the agent stops them gracefully first.
ENV OPTIMUS_STOP_WORKLOADS_ON_EXIT=1
# This checks a server. Disable it in an agent's container.
HEALTHCHECK --interval=5s --timeout=5s --start-period=2m CMD ["optimus", "healthcheck"]
ENTRYPOINT ["optimus-entrypoint"]
CMD ["server", "--data-dir=/var/lib/optimus/server", "--api-listen=0.0.0.0:7600"]

FROM runtime AS prebuilt
ARG TARGETARCH
COPY --chmod=755 dist/bin/${TARGETARCH}/optimus dist/bin/${TARGETARCH}/optimus-runner /usr/local/bin/

FROM runtime AS source
COPY --from=build /out/ /usr/local/bin/
