//! The test harness for real processes: clusters of `netnode` on the loopback, controlled by `netdbctl`
//! and the control API. Each node has its own state directory, socket and log.
//!
//! | module | what it owns |
//! | --- | --- |
//! | [`binaries`] | the paths of the programs under test |
//! | [`address`] | free loopback addresses |
//! | [`command`] | one-shot programs and their output |
//! | [`node`] | one node: its files and its process |
//! | [`blocking`] | a blocking wrapper for tests that are not async |
//! | [`cluster`] | several nodes that know each other |
//! | [`namespaces`] | network namespaces, and work inside of them |
//! | [`hosts`] | hosts simulated by network namespaces, connected by a switch |
//! | [`engines`] | hosts with netnode and a container engine |
//! | [`image`] | the container image for Kubernetes |
//! | [`endpoints`] | overlay networks, and endpoints on them |
//! | [`ping`] | echo requests from a network namespace |
//! | [`backlogs`] | waiting until the kernel has processed earlier packets |
//! | [`dns`] | DNS queries from a sandbox |
//! | [`web`] | web servers in sandboxes, and clients that count the answers |
//! | [`capture`] | clear text on the links between hosts |
//! | [`tunnels`] | the processes of userspace WireGuard |
//! | [`beside`] | work in the background of a test |
//! | [`progress`] | waiting for an amount of background work |
//! | [`wait`] | waiting for a state, with a deadline |
//! | [`rows`] | writing, reading and watching rows |
//! | [`agreement`] | whether nodes hold the same rows |
//! | [`effort`] | the amount of work in short and long runs |
//! | [`markdown`] | code blocks in the manual |
//! | [`metrics`] | parsing the Prometheus text format |
//! | [`skips`] | reports of skipped tests |
//!
//! Each process ends with the value that holds it: it is killed by its own ID, and its files are
//! removed. The harness must never link the programs that it tests.

pub mod address;
pub mod agreement;
pub mod backlogs;
pub mod beside;
pub mod binaries;
pub mod blocking;
pub mod capture;
pub mod cluster;
pub mod command;
pub mod directory;
pub mod dns;
pub mod effort;
pub mod endpoints;
pub mod engines;
pub mod hosts;
pub mod image;
pub mod json_socket;
pub mod markdown;
pub mod metrics;
pub mod namespaces;
pub mod node;
pub mod ping;
pub mod progress;
pub mod rows;
pub mod skips;
pub mod tunnels;
pub mod wait;
pub mod web;
