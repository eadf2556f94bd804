//! Clusters that run over WireGuard, with hosts behind routers that translate addresses. How long a change of a way takes is
//! printed here, and bounded by the simulator's scenario `routers`.

mod direct;
mod exposure;
mod recovery;
mod rejoin;
mod relayed;
mod site;
mod switch;
