//! The test harness that runs real Arctic processes on the real kernel, in network namespaces.
//!
//! | module | provides |
//! |---|---|
//! | `lab` | [`lab::Lab`] and [`lab::Host`]: network namespaces, veth pairs, processes and packet captures |
//! | `wan` | [`wan::Wan`]: a user-space WAN emulator with delay, jitter, loss, duplication, rate, queue and MTU |
//! | `topology` | [`topology::TwoSites`], which is `client - london =WAN= tokyo - server`, and the named WAN profiles |
//! | `uplinks` | two sites of which london has several uplinks behind NAT, and a download that records its pauses |
//! | `house` | a router that bonds two lines through a rented server |
//! | `office` | one link that carries a call, transfers and pages between an office and its peers |
//! | `call` | a call between two hosts, with the one-way delay of each packet |
//! | `deadline` | the deadline that all tests use, and the functions that wait with it |
//! | `content` | reproducible byte streams and their digests, for verifying that data arrives intact |
//! | `service` | TCP test servers: echo, source address mirror and HTTP files |
//! | `datagram` | test servers and clients for UDP and raw IP |
//! | `dns` | a DNS server that returns each client's own address, and clients for it |
//! | `bulk` | bulk TCP transfers with a chosen congestion control, measured at the receiver |
//! | `transfer` | connections with both ends in hand, and the memory use of stalled readers |
//! | `duplex` | a connection that sends in both directions to slow readers, and checks every byte |
//! | `servers` | two inline servers at a distance, of which one has a container |
//! | `bottleneck` | connections with a known bottleneck, such as a slow client or a bandwidth limit |
//! | `cgroup` | a limit on the processor time of one program |
//! | `agent` | the real `arctic agent run` and the real CLI, inside a host |
//! | `unit` | the user and the capabilities that the systemd unit gives the agent |
//! | `api` | a minimal client for an agent's HTTP API |
//! | `disk` | a SQLite VFS that records writes, injects failures and simulates power cuts |
//! | `clock` | a shifted or stopped wall clock for one program |
//! | `cluster` | functions that form a cluster and create services with the CLI |
//! | `comparison` | generated gateways, on which Arctic is compared with a plain routed interface |
//! | `interfaces` | a fixture for services that have their own network interface |
//! | `lines` | the example commands in the documents and in `--help` |
//! | `recipe` | a reader who types the commands of one section of the guide |
//! | `observer` | the fwmarks that the kernel gives to SYN packets |
//! | `vendor` | temporary licenses for tests |
//! | `world` | the standard fixture: two agents, a `tcp` service, a `kcp` service and test servers |
//! | `probe` | detection of kernel features, and `require`, which reports every skipped test |
//!
//! Dropping a value ends its threads and processes, and a namespace disappears with its last file descriptor, even if a
//! test panics or is killed. The harness registers nothing in `/run/netns`, and changes nothing in the namespace that
//! the tests were started in.

// This harness runs in real time, so it may use the system clock.
#![allow(clippy::disallowed_methods)]

pub mod agent;
pub mod api;
pub mod bottleneck;
pub mod bulk;
pub mod call;
pub mod cgroup;
pub mod clock;
pub mod cluster;
pub mod company;
pub mod comparison;
pub mod content;
pub mod datagram;
pub mod deadline;
pub mod disk;
pub mod dns;
pub mod duplex;
pub mod house;
pub mod interfaces;
pub mod lab;
pub mod lines;
pub mod observer;
pub mod office;
pub mod preload;
pub mod probe;
pub mod recipe;
pub mod servers;
pub mod service;
pub mod topology;
pub mod transfer;
pub mod unit;
pub mod uplinks;
pub mod vendor;
pub mod wan;
pub mod world;
