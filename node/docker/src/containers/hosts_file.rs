//! Corrects a container's own entry in its `/etc/hosts`.
//!
//! Docker 28.0 to 29.0 write a plugin's IPv4 address as `::ffff:ADDRESS`. musl then finds no IPv4 address for the
//! container's own host name. The file may only be changed while Docker waits for the plugin, so that the change races
//! neither with Docker nor with the container's start.

use std::{
    collections::BTreeMap,
    fs::OpenOptions,
    io::{self, Read},
    net::IpAddr,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

use netnode_api::endpoints::Endpoint;
use netnode_runtime::{lock, tasks};

use crate::{env::Env, keys::KEY, notes::record_attempt};

const MAPPED_PREFIX: &str = "::ffff:";
/// The size above which a file is left alone. The container can write to it.
const MAX_FILE_BYTES: usize = 1 << 20;

/// The endpoints whose entries Docker is about to write, by key. Each has its IPv4 address, and the folders of the
/// containers that it may belong to.
#[derive(Debug, Default)]
pub(crate) struct HostsFiles(Mutex<BTreeMap<String, (IpAddr, Vec<PathBuf>)>>);

impl HostsFiles {
    /// Remembers a joining endpoint.
    pub(crate) fn expect_entry(&self, key: &str, endpoint: &Endpoint, folders: Vec<PathBuf>) {
        if let Some(address) = endpoint.addresses().map(|it| it.addr()).find(IpAddr::is_ipv4) {
            lock(&self.0).insert(key.to_owned(), (address, folders));
        }
    }

    /// Corrects the entry of an endpoint that has just joined. Docker asks for the endpoint's details after it has written
    /// the entry, and before it starts the process.
    pub(crate) async fn correct(&self, key: &str) {
        let Some((address, folders)) = lock(&self.0).remove(key) else { return };
        let marker = marker(key);
        edit_all(folders, move |text| corrected(text, address, &marker)).await;
    }

    pub(crate) fn forget(&self, key: &str) {
        lock(&self.0).remove(key);
    }
}

/// Restores the entry of a leaving endpoint, because Docker removes an entry only in the form in which it wrote it.
pub(crate) async fn restore(env: &Env, key: &str) {
    let Some(id) = env.inventory.read().container_id(key) else { return };
    let (folders, marker) = (env.engine.container_folders(Some(&id)).await, marker(key));
    edit_all(folders, move |text| restored(text, &marker)).await;
}

/// The comment before a corrected entry, by which any later netnode process recognises the entry.
fn marker(key: &str) -> String {
    format!("# netnode endpoint {:.12}\n", key.trim_start_matches(KEY))
}

fn corrected(text: &str, address: IpAddr, marker: &str) -> Option<String> {
    let (before, after) = text.rsplit_once(&format!("\n{MAPPED_PREFIX}{address}\t"))?;
    Some(format!("{before}\n{marker}{address}\t{after}"))
}

fn restored(text: &str, marker: &str) -> Option<String> {
    let (before, after) = text.split_once(marker)?;
    Some(format!("{before}{MAPPED_PREFIX}{after}"))
}

async fn edit_all(folders: Vec<PathBuf>, change: impl Fn(&str) -> Option<String> + Send + 'static) {
    let errors = move || {
        let all = folders.iter().filter_map(|it| edit(&it.join("hosts"), &change).err());
        // A container that has never run has no file.
        Vec::from_iter(all.filter(|it| it.kind() != io::ErrorKind::NotFound))
    };
    record_attempt("correct a container's /etc/hosts", tasks::blocking(errors).await.first());
}

/// Changes a file in place, because it is mounted in the container.
fn edit(path: &Path, change: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    let (file, mut bytes) = (OpenOptions::new().read(true).write(true).open(path)?, Vec::new());
    (&file).take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    let text = str::from_utf8(&bytes).ok().filter(|it| it.len() <= MAX_FILE_BYTES);
    let Some(text) = text.and_then(change) else { return Ok(()) };
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_the_endpoints_own_entry_is_corrected_and_restored_unless_the_file_is_too_large() {
        let (folder, marker) = (tempfile::tempdir().unwrap(), marker("docker:0123456789abcdef"));
        let path = folder.path().join("hosts");
        let correct = |text: &str| corrected(text, [10, 0, 0, 2].into(), &marker);
        let docker = "127.0.0.1\tlocalhost\n::ffff:10.0.0.2\tweb\n::ffff:10.0.0.20\tweb\n";
        fs::write(&path, docker).unwrap();
        edit(&path, correct).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "127.0.0.1\tlocalhost\n# netnode endpoint 0123456789ab\n10.0.0.2\tweb\n::ffff:10.0.0.20\tweb\n"
        );
        edit(&path, |text| restored(text, &marker)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), docker);
        let large = docker.to_owned() + &"\n".repeat(MAX_FILE_BYTES);
        fs::write(&path, &large).unwrap();
        edit(&path, correct).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap().len(), large.len());
    }
}
