//! Runs the real rustdoc on a library and its inner crate, and checks which changes count as breaks.

use std::{fs, process::Command};

use super::{super::surface::assert_breaks, *};
use crate::shell::root;

/// The inner crate and the library.
const RELEASED: &str = "
    pub mod node {
        mod io { pub struct Config { pub fanout: u8 } impl Config { pub fn lan(_: u8) {} } }
        pub use self::io::Config;
        pub enum Message { Ping, Rows { count: u8 } }
        pub struct Engine { pub speed: u8 }
    }
    ---
    pub use inner::node::{Config as Settings, Message};
    pub fn open(_: Settings) {}
    pub struct Id(pub u8);
    pub struct Table<T> { pub name: T, secret: u8 }
    impl<T> Table<T> { pub fn get(&self) {} #[doc(hidden)] pub fn raw(&self) {} }
    impl Drop for Id { fn drop(&mut self) {} }
    #[non_exhaustive] pub enum Error { Full(u8), #[non_exhaustive] Busy { since: u8 } }
    mod own { pub struct Joiner; impl Joiner { pub fn ask() {} } } #[doc(hidden)] pub use own::Joiner;
    #[doc(hidden)] pub mod files { pub fn replace() {} }";
const STRICT: Library =
    Library { crates: &["outer"], inner_crates: &["inner"], may_gain_members: false };

fn read(library: &Library, surface: &mut Surface, sources: &str) {
    let folder = tempfile::tempdir().unwrap();
    let run = |command: &mut Command| {
        let status = command.args(["--edition=2024", "-Awarnings"]).current_dir(&folder).status();
        assert!(status.unwrap().success(), "{sources}");
    };
    let document = |name: &str, source: &str, flags: &[&str]| {
        fs::write(folder.path().join(name), source).unwrap();
        let mut rustdoc = Command::new(root().join("xtask/rustdoc-json"));
        run(rustdoc.args(["-Zunstable-options", "--output-format=json", "-o.", name]).args(flags));
    };
    let (inner, outer) = sources.split_once("---").unwrap();
    document("inner.rs", inner, &[]);
    run(Command::new("rustc").args(["--crate-type=lib", "--emit=metadata", "inner.rs"]));
    document("outer.rs", outer, &["--extern=inner=libinner.rmeta"]);
    library.add_to(surface, folder.path()).unwrap();
}

#[test]
fn removed_and_changed_items_are_breaks() {
    let cases: &[(&str, &str, &[&str])] = &[
        ("pub fn get", "fn get", &["outer::Table::get"]),
        ("open(_: Settings)", "open(_: &Settings)", &["outer::open"]),
        ("impl Drop for Id", "impl Id", &["outer::Id", "outer::Id::drop"]),
        ("pub fn get", "#[doc(hidden)] pub fn get", &["outer::Table::get"]),
        ("Settings, Message}", "Settings}", &["outer::Message"]),
        ("lan(_: u8)", "lan(_: u16)", &["outer::Settings::lan"]),
        ("Ping,", "", &["outer::Message::Ping"]),
    ];
    assert_breaks(RELEASED, |surface, sources| read(&STRICT, surface, sources), cases);
}

#[test]
fn new_members_of_exhaustive_types_are_breaks() {
    let cases: &[(&str, &str, &[&str])] = &[
        ("pub fanout: u8", "pub fanout: u8, pub limit: u8", &["outer::Settings::limit"]),
        ("pub fanout: u8", "pub fanout: u8, limit: u8", &["outer::Settings"]),
        ("pub struct Config", "#[non_exhaustive] pub struct Config", &["outer::Settings"]),
        ("Id(pub u8)", "Id(pub u8, u8)", &["outer::Id"]),
        ("Ping,", "Ping, #[doc(hidden)] Pong,", &["outer::Message::Pong"]),
        ("count: u8", "count: u8, last: u8", &["outer::Message::Rows::last"]),
        ("Full(u8)", "Full(u8, u8)", &["outer::Error::Full", "outer::Error::Full::1"]),
    ];
    assert_breaks(RELEASED, |surface, sources| read(&STRICT, surface, sources), cases);
}

#[test]
fn additions_moves_and_changes_inside_inner_crates_are_not_breaks() {
    let cases: &[(&str, &str, &[&str])] = &[
        ("secret: u8", "secret: u8, pub age: u8", &[]),
        ("Full(u8),", "Full(u8), Gone,", &[]),
        ("since: u8", "since: u8, until: u8", &[]),
        ("pub struct Id(pub u8);", "mod id { pub struct Id(pub u8); } pub use id::Id;", &[]),
        ("node", "member", &[]),
        ("Config", "Tuning", &[]),
        ("pub fn ask", "fn ask", &[]),
        ("pub use own::Joiner;", "fn other() {}", &[]),
        ("pub struct Engine { pub speed: u8 }", "", &[]),
    ];
    assert_breaks(RELEASED, |surface, sources| read(&STRICT, surface, sources), cases);
}

#[test]
fn a_client_may_gain_members_and_lose_hidden_items() {
    let client = Library { may_gain_members: true, ..STRICT };
    let cases: &[(&str, &str, &[&str])] = &[
        ("pub fn get", "#[doc(hidden)] pub fn get", &["outer::Table::get"]),
        ("pub fn raw", "fn raw", &[]),
        ("pub fn replace", "fn replace", &[]),
        ("Ping,", "Ping, Pong,", &[]),
    ];
    assert_breaks(RELEASED, |surface, sources| read(&client, surface, sources), cases);
}
