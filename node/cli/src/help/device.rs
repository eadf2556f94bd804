//! The longer help texts of `netdbctl device`.

pub(crate) const DEVICE: &str = "\
A device reaches the containers and services of one network by name, through the
host where you add it. It is not a member of the cluster.

Examples:
  netdbctl device add --network shop my-laptop
  netdbctl device ls
  netdbctl device rm my-laptop";

pub(crate) const ADD: &str = "\
The output contains the device's private key, which is not stored on this host.
In network policies, all devices have the name `devices`.

Examples:
  netdbctl device add --network shop --split-dns my-laptop
  netdbctl device add --network shop --endpoint home.example.org --qr my-phone";

pub(crate) const LS: &str = "\
A connected device completes a handshake about every two minutes. The statistics
restart when this host reboots.

Examples:
  netdbctl device ls
  netdbctl device ls --json";

pub(crate) const RM: &str = "\
The device's open connections stop immediately.

Examples:
  netdbctl device rm my-laptop
  netdbctl device rm --network shop my-phone";
