//! Clusters over WireGuard, with hosts behind NAT. These tests print how long a path change takes; the
//! simulator's scenario `routers` bounds that time.

mod clear_text;
mod cloned;
mod device_life;
mod devices;
mod direct;
mod exposure;
mod home_lines;
mod pairs;
mod recovery;
mod rejoin;
mod relayed;
mod site;
mod switch;
