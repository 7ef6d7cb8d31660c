//! The per-user directory that `higuma dev` shares with its proxies.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use higuma_global::offline::SecretsKeys;
use higuma_serve::pki::{Authority, Subject, write_key};
use higuma_tokens::DataplaneClaims;

use super::NAME;
use crate::commands::validity;

const CA_VALIDITY: Duration = Duration::from_hours(24 * 3650);
/// The zone's certificate is reissued at every start.
const CERTIFICATE_VALIDITY: Duration = Duration::from_hours(24 * 365);
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The file that holds the running zone's address for proxies.
const ADDRESS: &str = "address";

/// A directory that other users can neither read nor replace.
pub(super) struct StateDir(PathBuf);

/// The exclusive right to run the zone. Dropping it withdraws the published address.
pub(super) struct ZoneLock<'a> {
    dir: &'a StateDir,
    _file: File,
}

impl StateDir {
    /// Creates the directory if needed, and checks its permissions and those of its ancestors.
    pub(super) fn open() -> Result<Self> {
        let configured = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
        let default = std::env::home_dir().map(|home| home.join(".local/state"));
        let base = configured.into_iter().chain(default).find(|path| path.is_absolute());
        let path =
            base.context("no home directory: set HOME or XDG_STATE_HOME")?.join("higuma/dev");
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        let resolved = created.and_then(|()| path.canonicalize()).with_context(|| {
            format!("failed to create {} (set XDG_STATE_HOME to move it)", path.display())
        })?;
        let (user, group) = (rustix::process::geteuid(), rustix::process::getegid());
        // In a user namespace, root's files have another owner ID.
        let root = fs::metadata("/")?.uid();
        for dir in resolved.ancestors().chain(path.ancestors()) {
            let metadata = fs::symlink_metadata(dir)?;
            let forbidden = match () {
                () if dir == resolved => 0o077,
                // In a sticky directory such as /tmp, only the owner can replace an entry.
                () if metadata.is_symlink() || metadata.mode() & 0o1000 != 0 => 0,
                // Systems with a group per user default to umask 002.
                () if metadata.gid() == group.as_raw() => 0o002,
                () => 0o022,
            };
            ensure!(
                [user.as_raw(), root].contains(&metadata.uid()) && metadata.mode() & forbidden == 0,
                "{} is unsafe for credentials because other users have access: fix its owner \
                 and mode (chmod 700), or set XDG_STATE_HOME",
                dir.display()
            );
        }
        Ok(Self(resolved))
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Fails if another `higuma dev` uses the directory.
    pub(super) fn lock(&self) -> Result<ZoneLock<'_>> {
        let file = File::create(self.file("zone.lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(ZoneLock { dir: self, _file: file }),
            Err(TryLockError::WouldBlock) => {
                bail!("`higuma dev` is already running for this user: use it, or stop it first")
            }
            Err(error) => bail!("failed to lock {}: {error}", self.0.display()),
        }
    }

    /// Returns the address that the zone has published, if it is still running.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        let probe = File::open(self.file(ADDRESS)).ok()?.try_lock_shared();
        if !matches!(probe, Err(TryLockError::WouldBlock)) {
            return None;
        }
        self.read(ADDRESS).ok()?.parse().ok()
    }

    /// Creates the missing keys and issues the zone's certificate.
    pub(super) fn create_credentials(&self, address: Ipv4Addr) -> Result<()> {
        let is_missing = |name| !self.file(name).exists();
        if is_missing("secrets.keys") {
            self.write("secrets.keys", &SecretsKeys::generate().1)?;
        }
        if is_missing("signing-key.pem") || is_missing("public-key.pem") {
            crate::generate::signing_key::create(&self.0)?;
        }
        if is_missing("ca-key.pem") || is_missing("ca.pem") {
            let ca = Authority::generate("higuma dev", CA_VALIDITY)?;
            self.write("ca-key.pem", &ca.key_pem())?;
            self.write("ca.pem", ca.certificate_pem())?;
        }
        let ca = Authority::from_pem(&self.read("ca.pem")?, &self.read("ca-key.pem")?)
            .with_context(|| format!("invalid CA (delete {} to start over)", self.0.display()))?;
        let ips = vec![address.into()];
        let subject = Subject { common_name: NAME.to_owned(), ips, ..Subject::default() };
        let issued = ca.issue(&subject, CERTIFICATE_VALIDITY)?;
        self.write("zone-key.pem", &issued.key_pem)?;
        self.write("zone.pem", &issued.certificate_pem)
    }

    /// Returns the token file for all proxies of `mesh`, which must be a valid mesh name.
    pub(super) fn token(&self, mesh: &str) -> Result<PathBuf> {
        // Proxies may start concurrently.
        let lock = File::create(self.file("token.lock"))?;
        lock.lock()?;
        let name = format!("{mesh}.token");
        let modified = |name| fs::metadata(self.file(name)).and_then(|file| file.modified()).ok();
        if modified(&name) <= modified("signing-key.pem") {
            let claims = DataplaneClaims {
                name: String::new(),
                mesh: mesh.to_owned(),
                tags: BTreeMap::new(),
                strict_tags: false,
                strict_labels: false,
                addresses: Vec::new(),
                kind: String::new(),
                workload: String::new(),
                validity: validity(Duration::from_hours(3650 * 24))?,
            };
            let key = self.read("signing-key.pem")?;
            self.write(&name, &higuma_tokens::sign(&claims, NAME, key.as_bytes())?)?;
        }
        Ok(self.file(&name))
    }

    fn read(&self, name: &str) -> Result<String> {
        let path = self.file(name);
        higuma_files::read_text(&path, MAX_FILE_BYTES)
            .with_context(|| format!("failed to read {}", path.display()))
    }

    fn write(&self, name: &str, contents: &str) -> Result<()> {
        Ok(write_key(&self.file(name), contents)?)
    }
}

impl ZoneLock<'_> {
    /// Publishes `address` for as long as the returned file is open.
    pub(super) fn publish(&self, address: SocketAddr) -> Result<File> {
        self.dir.write(ADDRESS, &address.to_string())?;
        // Proxies probe this lock, because probing `zone.lock` could fail a starting zone.
        let file = File::options().append(true).open(self.dir.file(ADDRESS))?;
        file.lock()?;
        Ok(file)
    }
}

impl Drop for ZoneLock<'_> {
    fn drop(&mut self) {
        // A stale address is harmless, because proxies ignore an unlocked file.
        let _ = fs::remove_file(self.dir.file(ADDRESS));
    }
}
