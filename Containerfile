# Runs the Arctic agent in a container that shares the host's network.
#
#   docker build --file Containerfile --tag arctic .
#   docker run --detach --name arctic --restart unless-stopped --network host --device /dev/net/tun \
#       --cap-drop ALL --cap-add NET_ADMIN --cap-add NET_RAW --cap-add NET_BIND_SERVICE \
#       --volume arctic-data:/opt/tillered --volume arctic-settings:/etc/arctic \
#       --volume arctic-login:/root/.config/arctic arctic
#   docker exec arctic arctic up --name NAME
#
# The agent always needs CAP_NET_ADMIN and CAP_NET_RAW. It needs CAP_NET_BIND_SERVICE to reach servers that accept only
# source ports below 1024, and /dev/net/tun to carry traffic other than TCP and to let the host's forward rules judge TCP.
# To find out whether anything is missing, run `docker exec arctic arctic agent check`.
#
# The container cannot write to /proc/sys, so the host needs the settings that docs/guide/install.md lists under
# "Run in a container".
#
# Pass settings as environment variables, such as `--env API_PORT=9090`. The agent does not read agent.env here.
#
# The restart policy `unless-stopped` also starts the container after a reboot. After `arctic remove-self`, delete the
# container with `docker rm --force arctic`, or it will restart as an agent without a cluster.
FROM rust:1.100-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo install --locked --path . --root /built && strip /built/bin/arctic
RUN packaging/notices >/built/THIRD-PARTY-NOTICES

FROM debian:12-slim
# The agent needs certificate authorities to post to an HTTPS webhook.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -r /var/lib/apt/lists/*
COPY --from=build /built/bin/arctic /usr/bin/arctic
COPY --from=build /source/LICENSE /built/THIRD-PARTY-NOTICES /usr/share/doc/arctic/
CMD ["arctic", "agent", "run"]
