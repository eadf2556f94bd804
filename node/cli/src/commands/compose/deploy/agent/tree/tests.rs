//! Copies trees with the real tar. Owners, devices and privileged attributes are tested only as root.

use std::{
    ffi::OsStr,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, MetadataExt, lchown, symlink},
        net::UnixListener,
    },
    path::PathBuf,
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use tempfile::TempDir;

use super::{hashes::CHUNK_BYTES, *};

const TERABYTE: u64 = 1 << 40;

#[test]
fn a_copy_keeps_contents_and_metadata() {
    let (scratch, top) = scratch();
    for name in [&b"new\nline"[..], b"back\\n", b"--dash", &[0xff; 200], "é".as_bytes()] {
        let path = top.join(OsStr::from_bytes(name));
        fs::write(&path, name).unwrap();
        set_attribute(&path, "user.a=%3D\n", b"\0\n\xff");
        set_attribute(&path, "user.empty", b"");
    }
    // Tar creates these symbolic links last, after it has left their directories.
    fs::create_dir_all(top.join("a/b")).unwrap();
    symlink("/etc/passwd", top.join("a/absolute")).unwrap();
    symlink("../..", top.join("a/b/up")).unwrap();
    fs::hard_link(top.join("a/b/up"), top.join("up")).unwrap();
    fs::hard_link(top.join("--dash"), top.join("a/link")).unwrap();
    fs::hard_link(top.join("é"), scratch.path().join("outside")).unwrap();
    make_node(&top.join("a/fifo"), FileType::Fifo, 0);
    fs::hard_link(top.join("a/fifo"), top.join("fifo")).unwrap();
    UnixListener::bind(top.join("socket")).unwrap();
    set_attribute(&top.join("a"), DEFAULT_ACL, &acl(1));
    set_attribute(&top.join("é"), ACCESS_ACL, &acl(2));
    set_mode(&top.join("a"), 0o3775);
    set_mode(&top.join("é"), 0o6751);
    for (name, seconds) in [("", 1), ("a", 1 << 32), ("a/b", -2), ("a/absolute", 4)] {
        set_time(&top.join(name), seconds, 123_456_789);
    }
    let copy = copy(&top, &scratch);
    assert_eq!(digest(&copy).unwrap(), digest(&top).unwrap());
    assert_eq!(measure(&copy).unwrap(), measure(&top).unwrap());
    assert_eq!(attribute(&copy.join("a"), DEFAULT_ACL), Some(acl(1)));
    assert_eq!(attribute(&copy.join("a/b"), DEFAULT_ACL), None);
    assert_eq!(fs::metadata(&copy).unwrap().mtime_nsec(), 123_456_789);
    assert!(!copy.join("socket").exists());
}

#[test]
fn root_copies_owners_devices_and_capabilities_but_no_host_attributes() {
    let (scratch, top) = scratch();
    let (file, link) = (top.join("file"), top.join("link"));
    fs::write(&file, "x").unwrap();
    symlink("/", &link).unwrap();
    // This also fails for the root of a user namespace.
    if lchown(&file, Some(999), Some(70_000_000)).is_err() {
        return;
    }
    lchown(&link, Some(5), Some(6)).unwrap();
    set_mode(&file, 0o6755);
    let capability = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    set_attribute(&file, "security.capability", &capability);
    set_attribute(&file, "trusted.SGI_ACL_OTHER", b"host");
    set_attribute(&link, "trusted.mark", b"1");
    make_node(&top.join("device"), FileType::CharacterDevice, rustix::fs::makedev(1, 3));
    let copy = copy(&top, &scratch);
    assert_eq!(digest(&copy).unwrap(), digest(&top).unwrap());
    assert_eq!(attribute(&copy.join("file"), "security.capability"), Some(capability));
    assert_eq!(attribute(&copy.join("file"), "trusted.SGI_ACL_OTHER"), None);

    let link = copy.join("link");
    let permissions = ["owners and permissions"];
    assert_eq!(changes(&copy, || lchown(&link, Some(7), None).unwrap()), permissions);
    assert_eq!(changes(&copy, || lchown(&link, None, Some(7)).unwrap()), permissions);
    let attributes = changes(&copy, || set_attribute(&link, "trusted.mark", b"2"));
    assert_eq!(attributes, ["extended attributes and ACLs"]);
    let replace_device = || {
        fs::remove_file(copy.join("device")).unwrap();
        make_node(&copy.join("device"), FileType::CharacterDevice, rustix::fs::makedev(1, 5));
    };
    assert_eq!(changes(&copy, replace_device), ["contents"]);
}

#[test]
fn a_single_file_is_copied_under_any_name() {
    for name in [&b"-C"[..], b"a\\nb", b"*", b"host:\xff\n"] {
        let (scratch, top) = scratch();
        let file = top.join(OsStr::from_bytes(name));
        fs::write(&file, "rows").unwrap();
        assert_eq!(measure(&file).unwrap(), (4, 1));
        assert_eq!(digest(&copy(&file, &scratch)).unwrap(), digest(&file).unwrap());
    }
}

#[test]
fn an_archive_names_no_users_and_ignores_the_environment() {
    let (_scratch, top) = scratch();
    set_attribute(&top, ACCESS_ACL, &acl(0));
    let mut command = pack(&top);
    assert!(!command.output().unwrap().stdout.windows(4).any(|it| it == b"root"));
    assert!(command.get_envs().any(|it| it == (OsStr::new("TAR_OPTIONS"), None)));
}

#[test]
fn the_staging_directory_is_new_and_inherits_nothing() {
    let (scratch, top) = scratch();
    set_attribute(scratch.path(), DEFAULT_ACL, &acl(1));
    set_mode(scratch.path(), 0o2775);
    let copy = copy(&top, &scratch);
    assert_eq!(digest(&copy).unwrap(), digest(&top).unwrap());
    let staging = copy.parent().unwrap();
    assert_eq!(fs::metadata(staging).unwrap().mode() & 0o7777, 0o700);
    assert_eq!(unpack(staging).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
}

#[test]
fn each_difference_changes_its_own_aspect() {
    let (_scratch, top) = scratch();
    let [a, b, link] = ["a", "b", "link"].map(|it| top.join(it));
    let chunks =
        |first: u8, second: u8| [vec![first; CHUNK_BYTES], vec![second; CHUNK_BYTES]].concat();
    let write = |path: &Path, bytes: &[u8]| fs::write(path, bytes).unwrap();
    write(&a, &chunks(1, 2));
    write(&b, b"");
    symlink("a", &link).unwrap();
    assert_eq!(changes(&top, || write(&a, &chunks(2, 1))), ["contents"]);
    assert_eq!(changes(&top, || write(&b, b"\0\0")), ["contents"]);
    assert_eq!(changes(&top, || write(&b, b"\0\x01")), ["contents"]);
    let swap = || (write(&a, b"\0\x01"), write(&b, &chunks(2, 1))).0;
    assert_eq!(changes(&top, swap), ["contents"]);
    let redirect = || fs::remove_file(&link).and_then(|()| symlink("b", &link)).unwrap();
    assert_eq!(changes(&top, redirect), ["contents"]);
    write(&b, b"\0\x01");
    let join = || fs::remove_file(&b).and_then(|()| fs::hard_link(&a, &b)).unwrap();
    assert_eq!(changes(&top, join), ["hard links"]);
    assert_eq!(changes(&top, || write(&b, b"linked")), ["contents"]);
    set_mode(&top, 0o755);
    assert_eq!(changes(&top, || set_mode(&top, 0o1755)), ["owners and permissions"]);
    let attributes = ["extended attributes and ACLs"];
    assert_eq!(changes(&top, || set_attribute(&a, "user.empty", b"")), attributes);
    assert_eq!(changes(&top, || set_attribute(&top, DEFAULT_ACL, &acl(1))), attributes);
    let rename = || fs::rename(&link, top.join("other")).unwrap();
    assert!(changes(&top, rename).contains(&"names and file types".to_owned()));
    let before = digest(&top).unwrap();
    set_time(&top, 1, 1);
    assert_eq!(differences(&before, &digest(&top).unwrap()), ["modification times"]);
}

#[test]
fn holes_are_kept_and_never_read() {
    let (scratch, top) = scratch();
    let file = File::create(top.join("sparse")).unwrap();
    file.set_len(TERABYTE).unwrap();
    file.write_all_at(b"x", TERABYTE / 2 + 5000).unwrap();
    fs::hard_link(top.join("sparse"), top.join("link")).unwrap();
    let (bytes, entries) = measure(&top).unwrap();
    assert!((1..=2 << 20).contains(&bytes) && entries == 3, "{bytes} bytes, {entries} entries");
    let copy = copy(&top, &scratch);
    assert_eq!(digest(&copy).unwrap(), digest(&top).unwrap());
    assert_eq!(measure(&copy).unwrap(), (bytes, entries));
    let add_zeros = || file.write_all_at(&vec![0; 3 * CHUNK_BYTES], TERABYTE / 2 + 5001).unwrap();
    assert!(changes(&top, add_zeros).is_empty());
    assert_eq!(changes(&top, || file.write_all_at(b"x", TERABYTE - 1).unwrap()), ["contents"]);
}

#[test]
fn the_order_of_creation_has_no_effect_and_hard_links_count_once() {
    // More files than the queue of batches holds.
    let names = Vec::from_iter((0..3000).map(|it| it.to_string()));
    let digests = [names.clone(), names.into_iter().rev().collect()].map(|names| {
        let (scratch, top) = scratch();
        fs::write(scratch.path().join("file"), "rows").unwrap();
        for name in names {
            fs::hard_link(scratch.path().join("file"), top.join(name)).unwrap();
        }
        assert_eq!(measure(&top).unwrap(), (4, 3001));
        reset_times(&top);
        digest(&top).unwrap()
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn a_path_that_tar_cannot_extract_is_refused_before_the_copy() {
    let (scratch, top) = scratch();
    let enter = |parent: &_, name: &str| {
        rustix::fs::mkdirat(parent, name, Mode::RWXU).unwrap();
        File::from(rustix::fs::openat(parent, name, OFlags::CLOEXEC, Mode::empty()).unwrap())
    };
    let mut deepest = File::open(&top).unwrap();
    for _ in 0..40 {
        deepest = enter(&deepest, &"d".repeat(99));
    }
    let name = "n".repeat(MAX_PATH_BYTES - "data/".len() - 4000);
    rustix::fs::symlinkat("/", &deepest, &name).unwrap();
    enter(&deepest, &name.replace('n', "m"));
    assert_eq!(measure(&top).unwrap(), (0, 43));
    let copy = copy(&top, &scratch);
    assert_eq!(digest(&copy).unwrap(), digest(&top).unwrap());

    deepest = enter(&deepest, &format!("{name}n"));
    assert!(measure(&top).unwrap_err().to_string().contains("more than 4095 bytes"));
    let before = digest(&top).unwrap();
    rustix::fs::symlinkat("/", &deepest, "link").unwrap();
    assert_ne!(digest(&top).unwrap()["contents"], before["contents"]);
}

#[test]
fn measuring_tolerates_a_running_service() {
    let (_scratch, top) = scratch();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                fs::create_dir_all(top.join("a/b")).unwrap();
                File::create(top.join("a/b/file")).unwrap().set_len(1 << 20).unwrap();
                fs::remove_dir_all(top.join("a")).unwrap();
                fs::write(top.join("a"), "x").unwrap();
                fs::remove_file(top.join("a")).unwrap();
            }
        });
        let error = (0..200).find_map(|_| measure(&top).err());
        is_done.store(true, Ordering::Relaxed);
        assert!(error.is_none(), "{error:?}");
    });
}

#[test]
fn errors_name_the_path() {
    let (_scratch, top) = scratch();
    symlink(".", top.join("link")).unwrap();
    for (name, shown) in [("missing\x1b", "data/missing\\u{1b}: "), ("link", "data/link: ")] {
        assert!(measure(&top.join(name)).unwrap_err().to_string().contains(shown));
        assert!(digest(&top.join(name)).unwrap_err().to_string().contains(shown));
    }
    let failed = walk::visit(&top, Writers::Stopped, |(): &mut (), entry| match entry.kind {
        FileType::Symlink => Err(Errno::NOENT.into()),
        _ => Ok(()),
    });
    assert!(failed.unwrap_err().to_string().contains("data/link: "));
}

#[test]
fn only_gnu_tar_with_extended_attributes_is_accepted() {
    check_tar().unwrap();
    let check = |version: &str, trial: &str| {
        let (mut echo, mut shell) = (Command::new("echo"), Command::new("sh"));
        check_programs(echo.arg(version), shell.args(["-c", trial])).unwrap_err()
    };
    assert!(check("tar (busybox) 1.37.0", "true").contains("is not GNU tar"));
    assert!(check("tar (GNU tar) 1.35", "echo no XATTR >&2").contains("(no XATTR); install"));
}

fn scratch() -> (TempDir, PathBuf) {
    let scratch = TempDir::new().unwrap();
    let top = scratch.path().join("data");
    fs::create_dir(&top).unwrap();
    (scratch, top)
}

fn copy(path: &Path, scratch: &TempDir) -> PathBuf {
    let staging = scratch.path().join("staging");
    let mut packer = pack(path).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let unpacked = unpack(&staging).unwrap().stdin(packer.stdout.take().unwrap()).output();
    for output in [unpacked.unwrap(), packer.wait_with_output().unwrap()] {
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
    staging.join(path.file_name().unwrap())
}

/// Returns the aspects that `change` affects, apart from the times.
fn changes(top: &Path, change: impl FnOnce()) -> Vec<String> {
    reset_times(top);
    let before = digest(top).unwrap();
    change();
    reset_times(top);
    differences(&before, &digest(top).unwrap())
}

fn differences(a: &BTreeMap<String, String>, b: &BTreeMap<String, String>) -> Vec<String> {
    a.keys().filter(|it| a[*it] != b[*it]).cloned().collect()
}

fn reset_times(top: &Path) {
    for entry in fs::read_dir(top).unwrap() {
        set_time(&entry.unwrap().path(), 1, 0);
    }
    set_time(top, 1, 0);
}

fn set_time(path: &Path, seconds: i64, nanos: i64) {
    let time = Timespec { tv_sec: seconds, tv_nsec: nanos };
    let times = Timestamps { last_access: time, last_modification: time };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn make_node(path: &Path, kind: FileType, device: u64) {
    rustix::fs::mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, device).unwrap();
}

fn set_attribute(path: &Path, name: &str, value: &[u8]) {
    rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).unwrap();
}

fn attribute(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 256];
    rustix::fs::lgetxattr(path, name, &mut value).ok().map(|length| value[..length].to_vec())
}

/// An ACL in the kernel's format that names the current user. A user namespace may have
/// no other user.
fn acl(granted: u16) -> Vec<u8> {
    let (user, nobody) = (nix::unistd::getuid().as_raw(), u32::MAX);
    let entries =
        [(1, 7, nobody), (2, granted, user), (4, 5, nobody), (16, 7, nobody), (32, 0, nobody)];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend([tag, permissions].map(u16::to_le_bytes).concat());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}
