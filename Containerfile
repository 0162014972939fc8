# The agent for the network of a container host. It needs CAP_NET_ADMIN and CAP_NET_RAW there, CAP_NET_BIND_SERVICE for
# servers that take clients from ports below 1024 only, and /dev/net/tun for what is not TCP:
#
#   docker build --file Containerfile --tag arctic .
#   docker run --detach --name arctic --restart unless-stopped --network host --device /dev/net/tun \
#       --cap-drop ALL --cap-add NET_ADMIN --cap-add NET_RAW --cap-add NET_BIND_SERVICE \
#       --volume arctic-data:/opt/tillered --volume arctic-settings:/etc/arctic \
#       --volume arctic-login:/root/.config/arctic arctic
#   docker exec arctic arctic up --name NAME
#
# With `unless-stopped` the container also comes back after a reboot. After `arctic remove-self`, remove it with
# `docker rm --force arctic`, or it starts again as an agent without a cluster.
#
# Settings are variables (--env API_PORT=9090); agent.env is not read here.
# `docker exec arctic arctic agent check` says what is missing.
FROM rust:1-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo install --locked --path . --root /built && strip /built/bin/arctic

FROM debian:12-slim
COPY --from=build /built/bin/arctic /usr/bin/arctic
CMD ["arctic", "agent", "run"]
