//! Tests for the precedence of sources and for error messages.

use std::{cell::RefCell, fs, time::Duration};

use tempfile::TempDir;

use super::*;

fn sources(file: &str, variables: &[(&str, &str)], flags: &[(&'static str, &str)]) -> Sources {
    thread_local! {
        /// Keeps the temporary directories of the configuration files alive until the test's thread ends.
        static DIRECTORIES: RefCell<Vec<TempDir>> = RefCell::default();
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("netnode.toml");
    DIRECTORIES.with_borrow_mut(|all| all.push(dir));
    fs::write(&path, file).unwrap();
    Sources {
        config: Some(path),
        variables: variables.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect(),
        flags: flags.iter().map(|(n, v)| (*n, (*v).to_owned())).collect(),
        ..Sources::default()
    }
}

#[test]
fn default_settings_use_the_lan_profile() {
    let resolved = Sources::default().resolve().unwrap();
    assert_eq!(resolved.settings.profile, Profile::Lan);
    assert_eq!(resolved.settings.state_dir, PathBuf::from(DEFAULT_STATE_DIR));
    assert_eq!(resolved.settings.node.gossip.mtu, 1400);
    assert_eq!(resolved.origin("mtu"), &Origin::Default);
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let file = "mtu = 1000\nwindow = 10\nmax_retries = 1\nprofile = \"wan\"\n";
    let variables = [("NETNODE_MTU", "1100"), ("NETNODE_WINDOW", "11")];
    let resolved = sources(file, &variables, &[("mtu", "1200")]).resolve().unwrap();
    let gossip = &resolved.settings.node.gossip;
    assert_eq!((gossip.mtu, gossip.window, gossip.max_retries), (1200, 11, 1));
    // The profile is applied first, whatever its source, and provides the defaults.
    assert_eq!(gossip.suspicion, netdb::Settings::wan().gossip.suspicion);
    assert_eq!(resolved.origin("mtu").to_string(), "flag --mtu");
    assert_eq!(resolved.origin("window").to_string(), "environment NETNODE_WINDOW");
    assert!(resolved.origin("max_retries").to_string().ends_with("netnode.toml:3"));
}

#[test]
fn one_settings_unparsed_value_can_be_read_even_if_other_settings_are_invalid() {
    let plugin = |file: &str, variables: &[_]| {
        let sources = sources(file, variables, &[]);
        assert!(sources.resolve().is_err());
        sources.raw_value("docker_plugin")
    };
    let variable = [("NETNODE_DOCKER_PLUGIN", "/v")];
    assert_eq!(plugin("mtu = 1\ndocker_plugin = \"/f\"\n", &[]).as_deref(), Some("/f"));
    assert_eq!(plugin("mtu = 1\ndocker_plugin = \"/f\"\n", &variable).as_deref(), Some("/v"));
    assert_eq!(plugin("no toml", &variable).as_deref(), Some("/v"));
    assert_eq!(plugin("no toml", &[]), None);
}

#[test]
fn default_config_file_is_optional_and_used_only_without_an_explicit_file() {
    let usual = sources("window = 10\n", &[], &[]).config;
    let window = |config, usual_config| {
        let sources = Sources { config, usual_config, ..Sources::default() };
        sources.resolve().unwrap().settings.node.gossip.window
    };
    assert_eq!(window(None, usual.clone()), 10);
    assert_eq!(window(Some("/dev/null".into()), usual), 64);
    assert_eq!(window(None, Some("/nonexistent/n.toml".into())), 64);
}

#[test]
fn profile_from_the_environment_does_not_override_file_settings() {
    let file = "suspicion = \"9s\"\nstate_dir = \"/x\"\n";
    let resolved = sources(file, &[("NETNODE_PROFILE", "local")], &[]).resolve().unwrap();
    assert_eq!(resolved.settings.node.gossip.suspicion, Duration::from_secs(9));
    assert_eq!(resolved.settings.state_dir, PathBuf::from("/x"));
    assert_eq!(resolved.settings.node.gossip.min_rto, netdb::Settings::local().gossip.min_rto);
}

#[test]
fn every_setting_round_trips_through_its_displayed_value() {
    for profile in ["local", "lan", "wan"] {
        let mut given = vec![("profile", profile.to_owned())];
        let before = Sources { flags: given.clone(), ..Sources::default() }.resolve().unwrap();
        let shown = |s: &'static Setting| Some((s.name, (s.get)(&before.settings)?));
        given.extend(SETTINGS.iter().filter_map(shown));
        let after = Sources { flags: given, ..Sources::default() }.resolve().unwrap();
        assert_eq!(format!("{:?}", before.settings), format!("{:?}", after.settings));
    }
}

#[test]
fn setting_names_are_unique_and_snake_case() {
    let mut names: Vec<_> = SETTINGS.iter().map(|setting| setting.name).collect();
    assert!(
        names.iter().all(|name| name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_')))
    );
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), SETTINGS.len());
    assert_eq!(table::find("probe_period").unwrap().flag(), "--probe-period");
    assert_eq!(table::find("probe_period").unwrap().variable(), "NETNODE_PROBE_PERIOD");
}

fn refused(file: &str, variables: &[(&str, &str)], flags: &[(&'static str, &str)]) -> String {
    sources(file, variables, flags).resolve().unwrap_err().to_string()
}

#[test]
fn all_errors_are_reported_together_with_their_source() {
    let error = refused("mtuu = 1\nwindow = 1.5\n", &[("NETNODE_LISTEN", "nowhere")], &[]);
    let lines: Vec<_> = error.lines().collect();
    assert_eq!(lines.len(), 3, "{error}");
    assert!(lines[0].starts_with("mtuu (") && lines[0].contains("netnode.toml:1"), "{error}");
    assert!(lines[0].ends_with("did you mean mtu?"), "{error}");
    assert!(lines[1].contains("netnode.toml:2"), "{error}");
    let expected = "listen = nowhere (environment NETNODE_LISTEN): expected an IP address";
    assert!(lines[2].starts_with(expected), "{error}");
}

#[test]
fn a_range_in_an_error_is_spelt_as_the_setting_accepts_it() {
    for (name, wrong, range, valid) in [
        ("host_expiry", "0s", "never, or at least 1m", ["never", "1m"]),
        ("purge_failed_after", "1s", "1m to 30d", ["1m", "30d"]),
    ] {
        let message = refused(&format!("{name} = \"{wrong}\""), &[], &[]);
        assert!(message.contains(range), "{message}");
        for value in valid {
            sources(&format!("{name} = \"{value}\""), &[], &[]).resolve().unwrap();
        }
    }
}

#[test]
fn out_of_range_value_error_names_its_source() {
    let error = refused("", &[], &[("mtu", "100")]);
    assert_eq!(error, "mtu = 100 (flag --mtu): must be 576 to 9000");
    let error = refused("", &[("NETNODE_FANOUT", "1")], &[]);
    assert_eq!(error, "fanout = 1 (environment NETNODE_FANOUT): must be 2 to 16");
    let error = refused("", &[], &[("takeover_after", "100ms")]);
    assert_eq!(error, "takeover_after = 100ms (flag --takeover-after): must be 1s to 10m");
    let error = refused("subnet_pool = \"fd00::/48/64\"\n", &[], &[]);
    assert!(error.ends_with("netnode.toml:1): expected an IPv4 address pool"), "{error}");
    let error = refused("", &[], &[("subnet_pool", "10.0.0.0/8/4")]);
    assert!(error.ends_with("cannot divide 10.0.0.0/8 into /4 subnets"), "{error}");
    let error = refused("", &[], &[("advertise", "0.0.0.0:1")]);
    assert!(error.starts_with("advertise = 0.0.0.0:1 (flag --advertise):"), "{error}");
}

#[test]
fn subnet_pool_with_host_bits_fails_cluster_creation_but_only_warns_on_existing_hosts() {
    let resolved = sources("subnet_pool = \"10.1.2.3/8/20\"\n", &[], &[]).resolve().unwrap();
    let message = "10.1.2.3/8/20 has host bits set; did you mean 10.0.0.0/8/20?";
    assert!(resolved.warnings[0].ends_with(message), "{:?}", resolved.warnings);
    assert!(resolved.check_founding().unwrap_err().to_string().ends_with(message));
    assert_eq!(resolved.settings.subnet_pool.unwrap().0.to_setting(), "10.0.0.0/8/20");
    let resolved = sources("subnet_pool = \"10.0.0.0/8/20\"\n", &[], &[]).resolve().unwrap();
    assert!(resolved.warnings.is_empty() && resolved.check_founding().is_ok());
}

#[test]
fn missing_or_invalid_config_file_is_reported() {
    let missing = Sources { config: Some("/nonexistent/n.toml".into()), ..Sources::default() };
    let error = missing.resolve().unwrap_err().to_string();
    assert!(error.starts_with("failed to read the configuration file /nonexistent/n.toml"));
    let error = refused("mtu = \n", &[], &[]);
    assert!(
        error.contains("netnode.toml is not valid TOML") && error.contains("line 1"),
        "{error}"
    );
    let error = refused("[gossip]\nmtu = 1000\n", &[], &[]);
    assert!(error.contains("gossip") && error.contains("unknown setting"), "{error}");
}

#[test]
fn toml_arrays_tables_and_booleans_are_accepted() {
    let shown = |file: &str, name: &str| {
        let resolved =
            sources(file, &[], &[]).resolve().unwrap_or_else(|error| panic!("{file}: {error}"));
        (table::find(name).unwrap().get)(&resolved.settings)
    };
    let labels = Some("edge,zone=a".to_owned());
    for file in ["labels = [\"edge\", \"zone=a\"]", "labels = { edge = \"\", zone = \"a\" }"] {
        assert_eq!(shown(file, "labels"), labels);
    }
    assert_eq!(shown("[labels]\nzone = \"a\"\nedge = \"\"\n", "labels"), labels);
    let resolvers = shown("dns_resolvers = [\"192.0.2.1\", \"192.0.2.2:5353\"]", "dns_resolvers");
    assert_eq!(resolvers.as_deref(), Some("192.0.2.1:53,192.0.2.2:5353"));
    assert_eq!(shown("dns_resolvers = []", "dns_resolvers"), None);
    for (name, array, text) in [
        ("accept_differences", "[\"br-mail\", \"enable_icc\"]", "br-mail,enable_icc"),
        ("wireguard_open_ports", "[22, \"53/udp\"]", "22/tcp,53/udp"),
        ("wireguard_open_ports", "[]", "none"),
    ] {
        assert_eq!(shown(&format!("{name} = {array}"), name).as_deref(), Some(text));
    }
    assert_eq!(shown("dns_gateways = true", "dns_gateways").as_deref(), Some("on"));
    assert_eq!(shown("dns_listen = false", "dns_listen").as_deref(), Some("off"));
    for wrong in ["name = true", "mtu = [1000]", "socket_group = false", "labels = [[1]]"] {
        assert!(refused(wrong, &[], &[]).contains("expected a string"), "{wrong}");
    }
}

#[test]
fn every_setting_that_takes_a_list_accepts_an_array() {
    for setting in SETTINGS {
        let is_plural = |it: &str| it.ends_with('S') && !["ADDRESS", "BYTES"].contains(&it);
        assert!(setting.is_list || !setting.value.split('|').any(is_plural), "{}", setting.name);
    }
}

#[test]
fn config_file_accepts_bom_and_crlf_and_reports_invisible_characters() {
    let (mtu, window) = ("mtu = 1000", "window = 1.5");
    for end in ["\n", "\r\n", "\r"] {
        let resolved = sources(&format!("\u{feff}{mtu}{end}window = 9{end}"), &[], &[]).resolve();
        assert_eq!(resolved.unwrap().settings.node.gossip.window, 9, "{end:?}");
        let error = refused(&format!("{mtu}{end}{window}{end}"), &[], &[]);
        assert!(error.contains("netnode.toml:2"), "{error}");
    }
    let error = refused("mtu = 1000\nwindow\u{a0}= 9\n", &[], &[]);
    assert!(error.contains("a non-breaking space (U+00A0)"), "{error}");
    let error = refused("name = “a”\n", &[], &[]);
    assert!(error.contains("typographic quotation mark (U+201C)"), "{error}");
    let error = refused("listen = \"10.0.0.1\u{a0}\"\n", &[], &[]);
    assert!(error.starts_with("listen = 10.0.0.1\\u{a0} ("), "{error}");
    assert!(error.ends_with("a non-breaking space (U+00A0); remove that character"), "{error}");
    let resolved = sources("", &[("NETNODE_MTU", "1000\r")], &[]).resolve().unwrap();
    assert!(resolved.warnings[0].contains("a carriage return (U+000D)"), "{:?}", resolved.warnings);
    // Invisible characters in a path only cause a warning, so that existing hosts still start.
    let resolved = sources("state_dir = \"/x\u{a0}\"\n", &[], &[]).resolve().unwrap();
    assert!(resolved.warnings[0].contains("state_dir ("), "{:?}", resolved.warnings);
    assert!(resolved.warnings[0].contains("a non-breaking space (U+00A0)"));
    let sources = sources("", &[], &[]);
    let utf16: Vec<u8> = "\u{feff}mtu = 1000\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(sources.config.as_ref().unwrap(), utf16).unwrap();
    assert!(sources.resolve().is_ok());
    fs::write(sources.config.as_ref().unwrap(), b"name = \"\xfc\"").unwrap();
    assert!(sources.resolve().unwrap_err().to_string().contains("not valid UTF-8"));
}

#[test]
fn config_file_size_limit_is_enforced() {
    let limit = usize::try_from(file::MAX_FILE_BYTES).unwrap();
    let comment = |len: usize| format!("#{}", "x".repeat(len - 1));
    assert!(sources(&comment(limit), &[], &[]).resolve().is_ok());
    assert!(refused(&comment(limit + 1), &[], &[]).contains("larger than 1048576 bytes"));
}

#[test]
fn unknown_environment_variables_only_cause_a_warning() {
    let variables = [("NETNODE_MTUU", "1"), ("NETNODE_CONFIG", "x")];
    let resolved = sources("", &variables, &[]).resolve().unwrap();
    assert_eq!(resolved.warnings, ["ignoring unknown environment variable NETNODE_MTUU"]);
}

#[test]
fn a_setting_alias_works_in_every_source_but_not_together_with_the_original_name() {
    for (alias, name, value) in [
        ("advertise_additional", "advertise_further", "192.0.2.1"),
        ("host_expiry", "give_up_after", "9d"),
        ("address_quarantine", "address_rest", "9s"),
    ] {
        let line = format!("{alias} = \"{value}\"\n");
        let variables = [alias, name].map(table::variable_of);
        let variables = [(&*variables[0], value), (&*variables[1], value)];
        let flags = [(alias, value), (name, value)];
        for source in [
            sources(&line, &[], &[]),
            sources("", &variables[..1], &[]),
            sources("", &[], &flags[..1]),
        ] {
            let listed = list(&source.resolve().unwrap());
            let setting = listed.iter().find(|setting| setting.name == name).unwrap();
            assert_eq!(setting.value.as_deref(), Some(value));
        }
        let both = format!("{line}{name} = \"{value}\"\n");
        for error in
            [refused(&both, &[], &[]), refused("", &variables, &[]), refused("", &[], &flags)]
        {
            assert!(error.starts_with(alias), "{error}");
            assert!(error.contains(&format!("also specified as {name}")), "{error}");
        }
    }
}

#[test]
fn a_flag_using_a_settings_alias_overrides_the_file_and_errors_name_the_alias() {
    let error = refused("address_rest = \"1s\"", &[], &[("address_quarantine", "2h")]);
    assert_eq!(error, "address_quarantine = 2h (flag --address-quarantine): must be 0s to 1h");
}
