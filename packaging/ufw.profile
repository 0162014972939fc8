[Arctic]
title=Arctic
description=The API of the Arctic agent, and the traffic between the peers of its cluster.
ports=8080,61000/tcp|51840/udp
