//! Lets hosts on Debian 13 reach each other with real `sshd`. Each has its own home at the same path.

use anyhow::Result;

use super::{Engines, Machine};
use crate::{binaries::Binaries, node::Node, wait::until};

/// The home of root on every host, which shows the host's own folder.
pub const HOME: &str = "/srv";
/// Gives a host its own users, SSH settings and `/usr/local`. The user `me` may run only netdbctl with `sudo`.
const SET_UP: &str = r#"set -e
chmod 755 .; mount --bind . /srv; mkdir -p .ssh me/.ssh /run/sshd
sed 's,:/root:,:/srv:,' /etc/passwd >passwd; echo 'me:*:1000:1000::/srv/me:/bin/sh' >>passwd
mount --bind passwd /etc/passwd
for it in /etc/ssh /etc/sudoers.d /usr/local; do mount -t tmpfs -o mode=755 tmpfs $it; done
mkdir /usr/local/bin; touch /usr/local/bin/netdbctl; mount --bind "$netdbctl" /usr/local/bin/netdbctl
ln -s "$socket" /run/netnode.sock
printf 'Defaults !fqdn\nme ALL=(root) NOPASSWD: /usr/local/bin/netdbctl\n' >/etc/sudoers.d/me
[ -e ../key ] || ssh-keygen -q -t ed25519 -N '' -f ../key
cp ../key /etc/ssh/host_key; cp ../key.pub /etc/ssh/authorized_keys; cp ../key .ssh/id_ed25519
echo "192.0.2.* $(cat ../key.pub)" >/etc/ssh/ssh_known_hosts
printf 'HostKey /etc/ssh/host_key\nAuthorizedKeysFile /etc/ssh/authorized_keys\nUsePAM no\n' >/etc/ssh/sshd_config
chown -R 1000:1000 me
/usr/sbin/sshd -E "$PWD/sshd.log""#;

impl Engines {
    /// Restarts the daemons with the names `a`, `b` and so on, installs `netdbctl` and starts `sshd`.
    ///
    /// # Errors
    /// If a daemon fails to start, or a login fails.
    pub async fn connect_by_ssh(&mut self) -> Result<()> {
        for ((machine, node), name) in self.machines.iter().zip(&mut self.cluster.nodes).zip('a'..)
        {
            node.set("NETNODE_NAME", &name.to_string());
            node.terminate().await?;
            node.start().await?;
            start_sshd(machine, node).await?;
        }
        self.has_sshd = true;
        self.cluster.wait_whole().await?;
        Ok(())
    }
}

pub(super) async fn start_sshd(machine: &Machine, node: &Node) -> Result<()> {
    let netdbctl = Binaries::find()?.netdbctl;
    let variables =
        format!("netdbctl='{}' socket='{}'", netdbctl.display(), node.socket().display());
    machine.shell(&format!("{variables}\n{SET_UP}")).await?;
    let login = format!("ssh -oBatchMode=yes {} true", machine.host.address);
    until("sshd admits root", async || machine.shell(&login).await).await.map(drop)
}
