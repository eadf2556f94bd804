//! Detects proxy variables that send a container's requests for another container to an HTTP proxy.

use std::sync::Arc;

use ipnet::IpNet;
use netnode_api::why::Step;
use netnode_kernel::environment_in;
use netnode_runtime::tasks::spawn_blocking;

use super::source::Source;

const VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];

/// Warns if the source's HTTP clients would not connect to `host` directly. A proxy's URL may hold a password, so
/// only the variable is named.
pub(super) async fn check(source: &Source, host: &str) -> Option<Step> {
    let namespace = Arc::clone(&source.namespace);
    let environment = spawn_blocking(move || environment_in(&namespace)).await.ok()??;
    let detail = format!(
        "{} has the variable {}, so its HTTP clients send requests for {host} to a proxy",
        source.name,
        proxy_variable(&environment, host)?
    );
    Some(Step::warn("source", detail).with_advice(format!("Add {host} to NO_PROXY and no_proxy.")))
}

/// The variable that selects a proxy for `host`. The entries of `environment` end with a zero byte.
fn proxy_variable<'a>(environment: &'a str, host: &str) -> Option<&'a str> {
    let all = || {
        environment
            .split('\0')
            .filter_map(|it| it.split_once('='))
            .filter(|(_, value)| !value.is_empty())
    };
    let exempts = |entry: &str| {
        let entry = entry.trim().to_ascii_lowercase();
        let domain = entry.trim_start_matches(['*', '.']);
        let is_in_block = entry
            .parse::<IpNet>()
            .is_ok_and(|it| host.parse().is_ok_and(|at: std::net::IpAddr| it.contains(&at)));
        entry == "*" || is_in_block || host == domain || host.ends_with(&format!(".{domain}"))
    };
    let is_exempt = all()
        .any(|(key, list)| key.eq_ignore_ascii_case("no_proxy") && list.split(',').any(exempts));
    let mut keys = all().map(|(key, _)| key).filter(|_| !is_exempt);
    keys.find(|key| VARIABLES.iter().any(|it| it.eq_ignore_ascii_case(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_proxy_variables_apply_to_a_host_unless_the_no_proxy_variable_matches_it() {
        let environment =
            "A=b\0http_proxy=\0HTTPS_PROXY=http://u:p@proxy\0no_proxy=DB, .internal,10.0.0.0/8,\0";
        for (host, is_proxied) in [
            ("api", true),
            ("db", false),
            ("mydb", true),
            ("a.internal", false),
            ("10.1.1.1", false),
        ] {
            assert_eq!(
                proxy_variable(environment, host),
                is_proxied.then_some("HTTPS_PROXY"),
                "{host}"
            );
        }
        assert_eq!(proxy_variable("http_proxy=p\0NO_PROXY=*\0", "api"), None);
    }
}
