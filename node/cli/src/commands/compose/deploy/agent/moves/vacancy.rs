//! Renames data without ever replacing other data.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::Path,
};

use super::super::checkout::failed;
use crate::failure::Failure;

/// Whether a path is missing, or is an empty file or directory.
pub(super) fn is_vacant(path: &Path) -> bool {
    match path.metadata() {
        Ok(found) if found.is_dir() => fs::read_dir(path).is_ok_and(|mut it| it.next().is_none()),
        Ok(found) => found.is_file() && found.len() == 0,
        Err(error) => error.kind() == ErrorKind::NotFound && !path.is_symlink(),
    }
}

/// Renames durably, unless the destination has content.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), Failure> {
    let sync = |path: &Path| File::open(path.parent().unwrap_or(path))?.sync_all();
    let renamed =
        if is_vacant(to) { fs::rename(from, to) } else { Err(ErrorKind::AlreadyExists.into()) };
    let renamed = renamed.and_then(|()| sync(to)).and_then(|()| sync(from));
    renamed.map_err(|it| failed("rename", from, &format!("{}: {it}", to.display())))
}
