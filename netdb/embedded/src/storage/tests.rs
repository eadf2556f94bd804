//! Tests for writing and reading stores, and for rejecting damaged files.

use std::path::PathBuf;

use super::*;

const CLUSTER_ID: ClusterId = ClusterId([7; 16]);

struct TempStore {
    _dir: tempfile::TempDir,
    path: PathBuf,
    part: PathBuf,
}

fn temp_store() -> TempStore {
    let dir = tempfile::tempdir().unwrap();
    let (path, part) = (dir.path().join("netdb.redb"), dir.path().join("netdb.redb.new"));
    TempStore { _dir: dir, path, part }
}

fn op(key: &[u8], value: &[u8]) -> DiskOp {
    DiskOp { key: key.to_vec(), value: Some(value.to_vec()) }
}

/// Creates a store with `pairs` key-value pairs, and closes it.
fn store(pairs: u32) -> TempStore {
    let place = temp_store();
    let ops = (0..pairs).map(|n| op(&n.to_be_bytes(), &[7; 100])).collect();
    Storage::create(&place.path, &place.part, CLUSTER_ID, ops).unwrap();
    place
}

#[test]
fn applied_changes_survive_reopening() {
    let place = store(3);
    let (mut storage, contents) = Storage::open(&place.path).unwrap();
    assert_eq!(contents.cluster, CLUSTER_ID);
    assert_eq!(contents.pairs.len(), 3);
    let batch = [
        (0u32.to_be_bytes().to_vec(), None),
        (1u32.to_be_bytes().to_vec(), Some(b"changed".to_vec())),
        (b"new".to_vec(), Some(Vec::new())),
    ];
    storage.apply(&Batch::from(batch)).unwrap();
    drop(storage);
    let (_storage, contents) = Storage::open(&place.path).unwrap();
    let expected: Vec<(Vec<u8>, Vec<u8>)> = vec![
        (1u32.to_be_bytes().to_vec(), b"changed".to_vec()),
        (2u32.to_be_bytes().to_vec(), vec![7; 100]),
        (b"new".to_vec(), Vec::new()),
    ];
    assert_eq!(contents.pairs, expected);
}

#[test]
fn a_leftover_partial_file_does_not_prevent_creating_the_store() {
    let place = temp_store();
    fs::write(&place.part, b"half a store").unwrap();
    Storage::create(&place.path, &place.part, CLUSTER_ID, vec![op(b"a", b"b")]).unwrap();
    assert_eq!(Storage::open(&place.path).unwrap().1.pairs.len(), 1);
    assert!(!place.part.exists());
}

#[test]
fn a_store_cannot_be_opened_twice() {
    let place = store(1);
    let _open = Storage::open(&place.path).unwrap();
    assert_eq!(Storage::open(&place.path).unwrap_err(), StorageError::InUse(place.path.clone()));
}

#[test]
fn a_store_with_a_newer_format_version_is_refused() {
    let place = store(1);
    let (storage, _) = Storage::open(&place.path).unwrap();
    write(storage.database.as_ref().unwrap(), &Batch::new(), &[(FORMAT_KEY, &[9])]).unwrap();
    drop(storage);
    let error = Storage::open(&place.path).unwrap_err();
    assert_eq!(error, StorageError::Later { path: place.path.clone(), version: 9 });
}

#[test]
fn invalid_store_files_are_reported_as_damaged_and_left_unchanged() {
    for bytes in [Vec::new(), b"hello".to_vec(), vec![0; 5000], vec![0xff; 1 << 20]] {
        let place = temp_store();
        fs::write(&place.path, &bytes).unwrap();
        let error = Storage::open(&place.path).unwrap_err();
        assert!(matches!(error, StorageError::Damaged { .. }), "{error:?}");
        assert!(error.to_string().contains(place.path.to_str().unwrap()), "{error}");
        assert_eq!(fs::read(&place.path).unwrap(), bytes, "it is left as it was");
    }
}

#[test]
fn a_truncated_store_is_reported_as_damaged() {
    let place = store(500);
    let whole = fs::read(&place.path).unwrap();
    for length in [1, 100, 4096, 10_000, whole.len() / 2, whole.len() - 1] {
        fs::write(&place.path, &whole[..length]).unwrap();
        let error = Storage::open(&place.path).unwrap_err();
        assert!(matches!(error, StorageError::Damaged { .. }), "{length}: {error:?}");
    }
}

/// Opening a corrupted store must either fail, or return all key-value pairs intact because the damage hit an unused
/// page.
#[test]
fn corrupted_pages_never_yield_wrong_data() {
    let place = store(500);
    let whole = fs::read(&place.path).unwrap();
    let before = Storage::open(&place.path).unwrap().1.pairs;
    let mut refused = 0;
    for page in 0..whole.len() / 4096 {
        let mut bytes = whole.clone();
        bytes[page * 4096 + 200..][..50].fill(0xa5);
        fs::write(&place.path, &bytes).unwrap();
        match Storage::open(&place.path) {
            Ok((_, contents)) => assert_eq!(contents.pairs, before, "page {page}"),
            Err(StorageError::Damaged { .. }) => refused += 1,
            Err(other) => panic!("page {page}: {other:?}"),
        }
    }
    assert!(refused > 5, "only {refused} pages mattered");
}

#[test]
fn io_errors_map_to_specific_storage_errors() {
    let path = Path::new("/x");
    let of = |kind: ErrorKind| map_io_error(path, &io::Error::from(kind));
    assert_eq!(of(ErrorKind::StorageFull), StorageError::DiskFull(path.to_owned()));
    assert_eq!(of(ErrorKind::QuotaExceeded), StorageError::DiskFull(path.to_owned()));
    assert_eq!(of(ErrorKind::ReadOnlyFilesystem), StorageError::ReadOnly(path.to_owned()));
    assert_eq!(of(ErrorKind::PermissionDenied), StorageError::NotPermitted(path.to_owned()));
    assert!(matches!(of(ErrorKind::TimedOut), StorageError::Io { .. }));
}
