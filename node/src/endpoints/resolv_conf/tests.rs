//! Tests of checking, writing and restoring `resolv.conf` files.

use std::os::unix::fs::symlink;

use nix::{sys::stat::Mode, unistd::mkfifo};
use tempfile::TempDir;

use super::*;

const OURS: &str = "nameserver 127.0.0.11\noptions ndots:0\n";

fn folder() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("resolv.conf");
    (folder, path)
}

async fn prepared(path: &Path) -> ResolvConf {
    prepare(path.display().to_string(), OURS.to_owned()).await.unwrap()
}

async fn refused(path: &Path) -> String {
    prepare(path.display().to_string(), OURS.to_owned()).await.unwrap_err().to_string()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

#[tokio::test]
async fn resolv_conf_is_written_and_restored_in_place_without_changing_its_inode() {
    let (_folder, path) = folder();
    // Test with an original text that is longer and one that is shorter than netnode's, because overwriting in place
    // must leave no trailing bytes in either case.
    for before in ["nameserver 192.0.2.1\nsearch example.org a.rather.long.name.example\n", "", "#"]
    {
        fs::write(&path, before).unwrap();
        let inode = fs::metadata(&path).unwrap().ino();
        let file = prepared(&path).await;
        assert_eq!(read(&path), before);
        write(&file).await.unwrap();
        assert_eq!(read(&path), OURS);
        restore_if_unchanged(&file).await.unwrap();
        assert_eq!(read(&path), before);
        assert_eq!(fs::metadata(&path).unwrap().ino(), inode);
    }
}

#[tokio::test]
async fn a_resolv_conf_that_netnode_created_is_world_readable_and_is_deleted_on_restore() {
    let (_folder, path) = folder();
    let file = prepared(&path).await;
    assert!(!path.exists());
    write(&file).await.unwrap();
    assert_eq!(read(&path), OURS);
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, FILE_MODE);
    restore_if_unchanged(&file).await.unwrap();
    assert!(!path.exists());
    // Restoring succeeds even if the file has already been removed.
    restore_if_unchanged(&file).await.unwrap();
}

#[tokio::test]
async fn resolv_conf_is_not_restored_if_another_program_has_modified_it() {
    let (_folder, path) = folder();
    fs::write(&path, "nameserver 192.0.2.1\n").unwrap();
    let file = prepared(&path).await;
    write(&file).await.unwrap();
    let changed = format!("{OURS}search example.org\n");
    fs::write(&path, &changed).unwrap();
    restore_if_unchanged(&file).await.unwrap();
    assert_eq!(read(&path), changed);
    // If the path now refers to a different inode, that file must be left alone even if it has the same text. After a
    // container's process exits, the path may lead to another container's file.
    write(&file).await.unwrap();
    let other = path.with_extension("other");
    fs::write(&other, OURS).unwrap();
    fs::rename(&other, &path).unwrap();
    restore_if_unchanged(&file).await.unwrap();
    assert_eq!(read(&path), OURS);
}

#[tokio::test]
async fn unwritable_paths_are_rejected_with_a_reason() {
    let (folder, path) = folder();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("directory")).unwrap();
    symlink("/run/elsewhere", at("dangling")).unwrap();
    fs::write(&path, "").unwrap();
    symlink(&path, at("link")).unwrap();
    symlink(folder.path(), at("linked")).unwrap();
    mkfifo(&at("pipe"), Mode::S_IRWXU).unwrap();
    fs::write(at("locked"), "nameserver 192.0.2.1\n").unwrap();
    fs::set_permissions(at("locked"), Permissions::from_mode(0o444)).unwrap();
    fs::write(at("binary"), [0xff, 0xfe]).unwrap();
    for (name, told) in [
        ("directory", "a directory"),
        ("dangling", "not a regular file"),
        ("link", "not a regular file"),
        ("pipe", "not a regular file"),
        ("locked", "read-only"),
        ("binary", "not valid UTF-8"),
        ("linked/resolv.conf", "linked is a symbolic link"),
        ("nowhere/resolv.conf", "directory does not exist"),
        ("locked/resolv.conf", "directory does not exist"),
    ] {
        let why = refused(&at(name)).await;
        assert!(why.contains(told) && why.contains(name), "{why}");
    }
    assert_eq!(read(&at("locked")), "nameserver 192.0.2.1\n");
    assert!(refused(Path::new("etc/resolv.conf")).await.contains("must be absolute"));
    assert!(refused(Path::new("/")).await.contains("a directory"));
    if Path::new(HOST_RESOLV_CONF).is_file()
        && !fs::symlink_metadata(HOST_RESOLV_CONF).unwrap().is_symlink()
    {
        assert!(refused(Path::new(HOST_RESOLV_CONF)).await.contains("the host's own"));
    }
}

#[tokio::test]
async fn a_file_too_large_to_be_a_resolv_conf_is_not_overwritten() {
    let (_folder, path) = folder();
    let text = |bytes: u64| "#".repeat(usize::try_from(bytes).unwrap());
    fs::write(&path, text(MAX_BYTES)).unwrap();
    let file = prepared(&path).await;
    write(&file).await.unwrap();
    restore_if_unchanged(&file).await.unwrap();
    assert_eq!(read(&path), text(MAX_BYTES));
    fs::write(&path, text(MAX_BYTES + 1)).unwrap();
    assert!(refused(&path).await.contains("larger than 65536 bytes"));
}

#[tokio::test]
async fn file_replaced_by_a_symlink_is_not_followed() {
    let (folder, path) = folder();
    let other = folder.path().join("other");
    fs::write(&other, "kept").unwrap();
    let file = prepared(&path).await;
    symlink(&other, &path).unwrap();
    write(&file).await.unwrap_err();
    assert_eq!(read(&path), "kept");
    assert_eq!(read(&other), "kept");
}

/// A container that has mounted a parent directory can replace a directory in the path with a symbolic link
/// at any time.
#[tokio::test]
async fn directory_replaced_by_a_symlink_is_not_followed() {
    let (folder, _) = folder();
    let [own, other] = ["own/etc", "other/etc"].map(|name| folder.path().join(name));
    for (at, text) in [(&own, "own"), (&other, "kept")] {
        fs::create_dir_all(at).unwrap();
        fs::write(at.join("resolv.conf"), text).unwrap();
    }
    let file = prepared(&own.join("resolv.conf")).await;
    fs::rename(folder.path().join("own"), folder.path().join("moved")).unwrap();
    symlink("other", folder.path().join("own")).unwrap();
    write(&file).await.unwrap_err();
    assert_eq!(read(&other.join("resolv.conf")), "kept");
    fs::write(other.join("resolv.conf"), OURS).unwrap();
    restore_if_unchanged(&file).await.unwrap_err();
    assert_eq!(read(&other.join("resolv.conf")), OURS);
}

#[tokio::test]
async fn a_second_endpoint_sharing_a_resolv_conf_restores_the_text_from_before_both_writes() {
    let (_folder, path) = folder();
    fs::write(&path, "first").unwrap();
    let first = prepared(&path).await;
    write(&first).await.unwrap();
    let second = inherit_original(prepared(&path).await, [first.clone()].into_iter());
    assert_eq!(second, first);
    restore_if_unchanged(&second).await.unwrap();
    assert_eq!(read(&path), "first");
    // A file that another process has rewritten is left alone.
    write(&first).await.unwrap();
    fs::write(&path, "theirs").unwrap();
    let third = inherit_original(prepared(&path).await, [first].into_iter());
    write(&third).await.unwrap();
    restore_if_unchanged(&third).await.unwrap();
    assert_eq!(read(&path), "theirs");
}

#[test]
fn a_resolv_conf_shared_by_two_endpoints_keeps_the_header_comment_an_older_release_wrote() {
    let file = |before, header: &str| ResolvConf {
        path: "/resolv.conf".into(),
        before,
        inode: None,
        after: format!("# {header}\n{OURS}"),
    };
    let first = file(None, "old");
    let second = file(Some(first.after.clone()), "new");
    assert_eq!(inherit_original(second, [first.clone()].into_iter()), first);
}
