//! Parses `accept_differences`, the restrictions of Docker's bridges that the user does without on cluster networks.

use std::collections::BTreeSet;

use ipnet::IpNet;
use netnode_api::compose::DockerDefaults;
use netnode_plan::records::LinkName;

use super::text::SettingValue;

/// Subnets, interface names, and the last words of Docker's options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accepted(BTreeSet<String>);

impl Accepted {
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }
}

impl SettingValue for Accepted {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        let read = |word: &str| {
            let option = word.split('=').next().unwrap_or(word).rsplit('.').next();
            let option =
                option.map(str::to_ascii_lowercase).filter(|it| DockerDefaults::can_restrict(it));
            let subnet = word.parse::<IpNet>().ok().map(|it| it.trunc().to_string());
            let is_link = LinkName::new(word).is_ok() && word.parse::<std::net::IpAddr>().is_err();
            subnet.or(option).or_else(|| is_link.then(|| word.to_owned())).ok_or_else(|| {
                format!(
                    "`{word}` is not a subnet such as 172.30.4.0/24, an interface such as br-mail, or one of Docker's \
                     options such as enable_icc"
                )
            })
        };
        text.split([',', ' '])
            .filter(|word| !word.is_empty())
            .map(read)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    fn show(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| Vec::from_iter(self.0.clone()).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_people_copy_them() {
        let text = "172.30.4.1/24 , FD00:0::/64 br-mail,com.docker.network.bridge.enable_icc=false";
        let shown = Accepted::read(text).unwrap().show().unwrap();
        assert_eq!(shown, "172.30.4.0/24,br-mail,enable_icc,fd00::/64");
        for wrong in ["172.30.4.0", "172.30.4.0/33", "com.docker.network.driver.mtu"] {
            assert!(Accepted::read(wrong).unwrap_err().contains(wrong));
        }
    }
}
