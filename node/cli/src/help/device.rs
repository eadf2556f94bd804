//! The longer help texts of `netdbctl device`.

pub(crate) const DEVICE: &str = "\
A device reaches the containers and services of its networks by name, through
the host where you add it. It is not a member of the cluster.

Examples:
  netdbctl device add --network shop my-laptop
  netdbctl device ls
  netdbctl device rm my-laptop";

pub(crate) const ADD: &str = "\
The output contains the device's private key, which is not stored on this host.
In network policies, all devices have the name `devices`.

Examples:
  netdbctl device add --network shop --split-dns my-laptop
  netdbctl device add --network shop --endpoint home.example.org --qr my-phone
  netdbctl device add --network shop --network blog --no-dns --qr my-tablet";

pub(crate) const UPDATE: &str = "\
The device keeps its key. This host doesn't have the private key, so copy the
PrivateKey line from the device's old file.

Examples:
  netdbctl device update --network blog my-laptop
  netdbctl device update --move-here --endpoint vps.example.org my-laptop";

pub(crate) const LS: &str = "\
A connected device completes a handshake about every two minutes. The statistics
restart when its host reboots, and are shown only on that host.

Examples:
  netdbctl device ls
  netdbctl device ls --json";

pub(crate) const RM: &str = "\
The device's open connections stop immediately. If its host is off, that host
refuses the device as soon as it has reached another host.

Examples:
  netdbctl device rm my-laptop
  netdbctl device rm --network shop my-phone";
