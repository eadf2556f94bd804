//! Advice about kernel modules, which names only the modules that are installed for the running kernel.

use std::{fs, path::Path};

/// The running kernel's release, and its list of loadable modules if that is installed.
struct Modules {
    release: String,
    dependencies: Option<String>,
}

/// How to make the kernel track connections on bridges.
pub fn bridge_tracking_advice() -> String {
    Modules::read().bridge_tracking_advice()
}

/// Advises how to install the modules that the running kernel lacks. Returns `None` if it is unknown why they are
/// missing.
pub fn missing_modules_advice() -> Option<String> {
    Modules::read().missing_advice()
}

impl Modules {
    fn read() -> Self {
        let release =
            fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned();
        let dependencies =
            fs::read_to_string(Path::new("/lib/modules").join(&release).join("modules.dep")).ok();
        Self { release, dependencies }
    }

    /// Each line starts with a path such as `kernel/net/bridge/br_netfilter.ko.xz`, followed by a colon.
    fn has(&self, module: &str) -> bool {
        let paths = self
            .dependencies
            .iter()
            .flat_map(|it| it.lines())
            .filter_map(|line| line.split(':').next());
        paths
            .filter_map(|path| path.rsplit('/').next()?.split_once(".ko"))
            .any(|(name, _)| name == module)
    }

    fn bridge_tracking_advice(&self) -> String {
        let load = |module| {
            format!("run `modprobe {module} && echo {module} >/etc/modules-load.d/{module}.conf`")
        };
        if self.has("nf_conntrack_bridge") {
            format!("{}, and restart netnode", load("nf_conntrack_bridge"))
        } else if self.has("br_netfilter") {
            load("br_netfilter")
        } else {
            self.missing_advice().unwrap_or_else(|| {
                "use a kernel with CONFIG_NF_CONNTRACK_BRIDGE or CONFIG_BRIDGE_NETFILTER".into()
            })
        }
    }

    fn missing_advice(&self) -> Option<String> {
        // Ubuntu 22.04 for the Raspberry Pi has a separate package with VXLAN and many other modules.
        (self.release.ends_with("-raspi") && self.dependencies.is_some() && !self.has("vxlan"))
            .then(|| format!("run `apt install linux-modules-extra-raspi linux-modules-extra-{}`, and restart netnode", self.release))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_module_advice_names_only_modules_that_are_installed() {
        let advice = |release: &str, list: Option<&str>| {
            Modules { release: release.into(), dependencies: list.map(str::to_owned) }
                .bridge_tracking_advice()
        };
        let netfilter = "kernel/net/bridge/br_netfilter.ko.xz: kernel/net/bridge/bridge.ko.xz\n";
        let on_pi = advice("6.12.25+rpt-rpi-v8", Some(netfilter));
        assert!(on_pi.contains("modprobe br_netfilter") && !on_pi.contains("conntrack"), "{on_pi}");
        let both = format!("{netfilter}kernel/net/bridge/netfilter/nf_conntrack_bridge.ko:\n");
        assert!(advice("6.1.0-9-amd64", Some(&both)).contains("modprobe nf_conntrack_bridge"));
        for list in [None, Some("kernel/other.ko: kernel/net/bridge/br_netfilter.ko\n")] {
            assert!(advice("6.1.0", list).starts_with("use a kernel with CONFIG_"));
        }
        assert!(advice("5.15.0-1070-raspi", Some("")).contains("linux-modules-extra-raspi"));
    }
}
