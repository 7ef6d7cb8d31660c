# Higuma's images: `higuma` (control planes), `proxy` (with Envoy and nft), `demo` (an application
# with curl). There are two ways to build them:
#
#   docker build -f deploy/Dockerfile --target higuma .         compiles in BUILD_IMAGE
#   scripts/build-images                                        uses existing binaries
#
# The script adds a `prebuilt` directory to the build context, so it needs no Rust image. It sets
# INPUTS to a hash of the build's inputs.
ARG BASE=debian:bookworm-slim
ARG BUILD_IMAGE=rust:1.100-bookworm

FROM ${BUILD_IMAGE} AS build
ARG INPUTS
LABEL higuma.inputs=${INPUTS}
WORKDIR /src
COPY . .
RUN deploy/binaries /out

FROM ${BASE} AS higuma
# New volumes inherit the ownership of these mount points.
RUN useradd --uid 10001 --no-create-home --shell /usr/sbin/nologin higuma \
    && install -d -m 0700 -o higuma /var/lib/higuma && install -d -m 0755 -o higuma /etc/higuma/pki
COPY deploy/ready /usr/local/bin/ready
COPY --from=build /out/higuma /usr/local/bin/higuma
USER higuma
ENTRYPOINT ["higuma"]
ARG INPUTS
LABEL higuma.inputs=${INPUTS}

FROM higuma AS proxy
USER root
RUN { command -v nft >/dev/null && test -d /etc/ssl/certs; } || { apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates nftables && rm -rf /var/lib/apt/lists/*; }
USER higuma
COPY --from=build /out/envoy /usr/local/bin/envoy

FROM higuma AS demo
USER root
RUN command -v curl >/dev/null || { apt-get update \
    && apt-get install -y --no-install-recommends curl && rm -rf /var/lib/apt/lists/*; }
USER higuma
