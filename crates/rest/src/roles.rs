//! Access control: a file that grants users and groups read or write access to meshes and types.
//!
//! ```yaml
//! bindings:
//! - groups: [team-shop]
//!   meshes: [shop]
//!   types: [TrafficPermission, TrafficRoute]
//!   access: write             # includes read
//! - groups: [shop-platform]
//!   meshes: [shop]
//!   types: [MeshExternalService]
//!   access: write
//!   capabilities: [addresses, secrets]   # defaults to [addresses]
//! - users: [ci@shop]
//!   meshes: [shop]
//!   types: [DataplaneToken]   # issue tokens; not included in '*'
//!   access: write
//! - groups: ['mesh-system:authenticated']
//!   meshes: ['*']             # includes global resources, such as zones
//!   types: ['*']
//!   access: read
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;

use higuma_model::{Capabilities, Capability, Key, Kind, Scope, UnknownKind};
use higuma_serve::{Tasks, poll_files};
use serde::Deserialize;
use tokio::sync::watch;

const ALL: &str = "*";
/// Pseudo-type that grants issuing dataplane tokens, and therefore proxy identities.
const DATAPLANE_TOKEN: &str = "DataplaneToken";

/// External services and collectors mean nothing without an address.
const DEFAULT_CAPABILITIES: Capabilities = Capabilities::new(&[Capability::Addresses]);

/// A few hundred bytes for each binding.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Every request scans all bindings.
const MAX_BINDINGS: usize = 1_000;

/// Failure to load a roles file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to load roles from {}: {reason}", path.display())]
pub struct RolesFileError {
    pub path: PathBuf,
    pub reason: RolesError,
}

/// An error in a roles file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RolesError {
    #[error("{0}")]
    Unreadable(String),
    #[error("more than {MAX_BINDINGS} bindings")]
    TooMany,
    #[error("bindings[{index}]: {reason}")]
    Binding { index: usize, reason: BindingError },
}

/// An error in one binding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindingError {
    #[error("must list users or groups")]
    NoSubjects,
    #[error("{0} is empty; use '*' to match all")]
    Empty(&'static str),
    #[error("{0} must not combine '*' with other values")]
    MixedWildcard(&'static str),
    #[error("{0} is not mesh-scoped: bind it with meshes: ['*']")]
    NotMeshScoped(Kind),
    #[error("{0} is internal and cannot be granted")]
    Internal(Kind),
    #[error("only administrators can read a Secret: bind it with access: write")]
    SecretRequiresWrite,
    #[error("a {DATAPLANE_TOKEN} can be issued but not read: bind it with access: write")]
    TokenRequiresWrite,
    #[error("capabilities apply only to writes: remove them, or use access: write")]
    CapabilitiesRequireWrite,
    #[error(transparent)]
    Unknown(#[from] UnknownKind),
}

/// The role bindings. Administrators need none; other users without a binding have no access.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roles {
    bindings: Vec<Binding>,
    /// Set while the file cannot be loaded, so that the bindings are those of an earlier version.
    pub(crate) reload_error: Option<RolesFileError>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Binding {
    users: Vec<String>,
    groups: Vec<String>,
    /// `None` matches all meshes and global resources.
    meshes: Option<Vec<String>>,
    /// `None` matches all kinds.
    kinds: Option<Vec<Kind>>,
    /// Whether the binding allows issuing dataplane tokens.
    tokens: bool,
    access: Access,
    capabilities: Capabilities,
}

/// An access level. Write includes read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Access {
    Read,
    Write,
}

impl Access {
    pub(crate) fn verb(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// The scope for which access is requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MeshScope {
    Mesh(String),
    /// All meshes and global resources.
    All,
    /// At least one mesh. The results are filtered later.
    Any,
}

impl MeshScope {
    /// Returns the scope of a resource. A Mesh is in its own scope.
    pub(crate) fn from_key(key: &Key) -> Self {
        match (key.kind(), key.kind().scope()) {
            (Kind::Mesh, _) => Self::Mesh(key.name().to_owned()),
            (_, Scope::Mesh) => Self::Mesh(key.mesh().to_owned()),
            (_, Scope::Global) => Self::All,
        }
    }
}

impl std::fmt::Display for MeshScope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Mesh(mesh) => write!(f, "in mesh {mesh}"),
            Self::All => f.write_str("in all meshes ('*')"),
            Self::Any => f.write_str("in any mesh"),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    bindings: Vec<RawBinding>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawBinding {
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    groups: Vec<String>,
    meshes: Vec<String>,
    types: Vec<String>,
    access: Access,
    capabilities: Option<Vec<Capability>>,
}

impl Roles {
    /// Parses a roles file.
    ///
    /// # Errors
    /// Returns the first error in the file.
    pub fn parse(yaml: &str) -> Result<Self, RolesError> {
        let unreadable = |error: serde_saphyr::Error| RolesError::Unreadable(error.to_string());
        let file: File = serde_saphyr::from_str(yaml).map_err(unreadable)?;
        if file.bindings.len() > MAX_BINDINGS {
            return Err(RolesError::TooMany);
        }
        let binding = |(index, raw): (usize, RawBinding)| {
            raw.validate().map_err(|reason| RolesError::Binding { index, reason })
        };
        let bindings: Result<_, _> = file.bindings.into_iter().enumerate().map(binding).collect();
        Ok(Self { bindings: bindings?, reload_error: None })
    }

    /// Returns the roles with which `user` can read all that a binding can grant.
    pub(crate) fn read_only(user: &str) -> Self {
        let binding = Binding {
            users: vec![user.to_owned()],
            groups: Vec::new(),
            meshes: None,
            kinds: None,
            tokens: false,
            access: Access::Read,
            capabilities: Capabilities::NONE,
        };
        Self { bindings: vec![binding], reload_error: None }
    }

    pub(crate) fn allow(
        &self,
        user: &User<'_>,
        access: Access,
        kind: Kind,
        scope: &MeshScope,
    ) -> bool {
        self.bindings
            .iter()
            .any(|binding| binding.applies_to(user) && binding.allows(access, kind, scope))
    }

    /// Returns the capabilities of the bindings that let the user write `key`.
    pub(crate) fn capabilities(&self, user: &User<'_>, key: &Key) -> Capabilities {
        let scope = MeshScope::from_key(key);
        let mut held = Capabilities::NONE;
        for binding in &self.bindings {
            if binding.applies_to(user) && binding.allows(Access::Write, key.kind(), &scope) {
                held = held.union(binding.capabilities);
            }
        }
        held
    }

    /// Returns whether any binding of the user covers `scope`.
    pub(crate) fn allow_scope(&self, user: &User<'_>, scope: &MeshScope) -> bool {
        self.bindings.iter().any(|binding| binding.applies_to(user) && binding.covers(scope))
    }

    /// Returns whether the user may issue dataplane tokens.
    pub(crate) fn allow_tokens(&self, user: &User<'_>, scope: &MeshScope) -> bool {
        self.bindings
            .iter()
            .any(|entry| entry.tokens && entry.applies_to(user) && entry.covers(scope))
    }

    /// Returns whether any binding grants the user this access level.
    pub(crate) fn allow_any(&self, user: &User<'_>, access: Access) -> bool {
        self.bindings.iter().any(|binding| binding.applies_to(user) && binding.access >= access)
    }
}

/// The subject of an access check.
pub(crate) struct User<'a> {
    pub(crate) name: &'a str,
    pub(crate) groups: &'a [Arc<str>],
}

impl Binding {
    fn applies_to(&self, user: &User<'_>) -> bool {
        let in_group = |group: &String| user.groups.iter().any(|member_of| **member_of == **group);
        self.users.iter().any(|name| name == user.name) || self.groups.iter().any(in_group)
    }

    fn covers(&self, scope: &MeshScope) -> bool {
        match (&self.meshes, scope) {
            (None, _) | (Some(_), MeshScope::Any) => true,
            (Some(meshes), MeshScope::Mesh(mesh)) => meshes.contains(mesh),
            (Some(_), MeshScope::All) => false,
        }
    }

    fn allows(&self, access: Access, kind: Kind, scope: &MeshScope) -> bool {
        self.covers(scope)
            && self.access >= access
            && self.kinds.as_ref().is_none_or(|kinds| kinds.contains(&kind))
    }
}

impl RawBinding {
    fn validate(self) -> Result<Binding, BindingError> {
        if self.users.is_empty() && self.groups.is_empty() {
            return Err(BindingError::NoSubjects);
        }
        for (field, list) in [("meshes", &self.meshes), ("types", &self.types)] {
            if list.is_empty() {
                return Err(BindingError::Empty(field));
            }
            if list.len() > 1 && list.iter().any(|entry| entry == ALL) {
                return Err(BindingError::MixedWildcard(field));
            }
        }
        let tokens = self.types.iter().any(|name| name == DATAPLANE_TOKEN);
        if tokens && self.access != Access::Write {
            return Err(BindingError::TokenRequiresWrite);
        }
        let all = |list: &[String]| list == [ALL];
        let meshes = if all(&self.meshes) { None } else { Some(self.meshes) };
        let kinds = if all(&self.types) {
            None
        } else {
            let kinds = self.types.iter().filter(|name| *name != DATAPLANE_TOKEN);
            let kinds: Result<Vec<_>, _> = kinds.map(|name| kind(name)).collect();
            let kinds = kinds?;
            if kinds.contains(&Kind::Secret) && self.access != Access::Write {
                return Err(BindingError::SecretRequiresWrite);
            }
            if let (Some(_), Some(kind)) = (&meshes, kinds.iter().find(|kind| is_global(**kind))) {
                return Err(BindingError::NotMeshScoped(*kind));
            }
            Some(kinds)
        };

        if self.capabilities.is_some() && self.access != Access::Write {
            return Err(BindingError::CapabilitiesRequireWrite);
        }
        let capabilities = self.capabilities.map_or(DEFAULT_CAPABILITIES, Capabilities::from_iter);

        let Self { users, groups, access, .. } = self;
        Ok(Binding { users, groups, meshes, kinds, tokens, access, capabilities })
    }
}

fn is_global(kind: Kind) -> bool {
    kind.scope() == Scope::Global && kind != Kind::Mesh
}

fn kind(name: &str) -> Result<Kind, BindingError> {
    match name.parse()? {
        kind @ Kind::GlobalSecret => Err(BindingError::Internal(kind)),
        kind => Ok(kind),
    }
}

/// Loads a roles file and reloads it when it changes. Without a file there are no bindings.
///
/// # Errors
/// Fails if the initial load fails. A failed reload is logged and keeps the previous roles.
pub fn roles(
    file: Option<&Path>,
    tasks: &mut Tasks,
) -> Result<watch::Receiver<Arc<Roles>>, RolesFileError> {
    let Some(path) = file else {
        return Ok(watch::channel(Arc::new(Roles::default())).1);
    };
    let text = read(path)?;
    let roles = parse_file(path, &text)?;
    let (roles_tx, roles) = watch::channel(Arc::new(roles));
    let reloader = RolesReloader { path: path.to_owned(), text, roles: roles_tx };
    tasks.spawn("roles", poll_files(reloader, RolesReloader::poll, tasks.token()));
    Ok(roles)
}

struct RolesReloader {
    path: PathBuf,
    /// The content that was last loaded successfully.
    text: String,
    roles: watch::Sender<Arc<Roles>>,
}

impl RolesReloader {
    fn poll(&mut self) {
        let result = self.reload();
        if result == Ok(true) {
            tracing::info!(path = ?self.path, "roles reloaded");
        }

        let error = result.err();
        if error == self.roles.borrow().reload_error {
            return;
        }
        if let Some(error) = &error {
            tracing::warn!(%error, "failed to reload roles; keeping the previous ones");
        }
        self.roles.send_modify(|roles| Arc::make_mut(roles).reload_error = error);
    }

    fn reload(&mut self) -> Result<bool, RolesFileError> {
        let text = read(&self.path)?;
        if text == self.text {
            return Ok(false);
        }
        let roles = parse_file(&self.path, &text)?;
        self.roles.send_replace(Arc::new(roles));
        self.text = text;
        Ok(true)
    }
}

fn read(path: &Path) -> Result<String, RolesFileError> {
    let file_error = |error: std::io::Error| {
        let reason = RolesError::Unreadable(error.to_string());
        RolesFileError { path: path.to_owned(), reason }
    };
    // The roles are not secret, but anyone who can write the file can grant themselves access.
    higuma_files::check_permissions(path)
        .and_then(|_| higuma_files::read_text(path, MAX_FILE_BYTES))
        .map_err(file_error)
}

fn parse_file(path: &Path, text: &str) -> Result<Roles, RolesFileError> {
    Roles::parse(text).map_err(|reason| RolesFileError { path: path.to_owned(), reason })
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const FILE: &str = "
bindings:
- users: [ann]
  groups: [team-shop]
  meshes: [shop]
  types: [TrafficRoute, Mesh]
  access: write
- groups: [all]
  meshes: ['*']
  types: ['*']
  access: read
- groups: [zones]
  meshes: ['*']
  types: [Zone]
  access: write
";

    fn allowed(name: &str, access: Access, kind: Kind, scope: &MeshScope) -> bool {
        let groups = [Arc::from(name)];
        let user = User { name, groups: &groups };
        Roles::parse(FILE).unwrap().allow(&user, access, kind, scope)
    }

    #[test]
    fn binding_grants_only_listed_access() {
        use Access::{Read, Write};
        let mesh = |name: &str| MeshScope::Mesh(name.to_owned());
        for (name, access, kind, scope, expected) in [
            ("ann", Write, Kind::TrafficRoute, mesh("shop"), true),
            ("team-shop", Write, Kind::TrafficRoute, mesh("shop"), true),
            ("team-shop", Read, Kind::TrafficRoute, mesh("shop"), true),
            ("team-shop", Read, Kind::TrafficRoute, MeshScope::Any, true),
            ("team-shop", Read, Kind::TrafficRoute, MeshScope::All, false),
            ("team-shop", Write, Kind::TrafficRoute, mesh("shop2"), false),
            ("team-shop", Read, Kind::TrafficPermission, mesh("shop"), false),
            ("team-shop", Read, Kind::Zone, MeshScope::All, false),
            ("team", Read, Kind::TrafficRoute, mesh("shop"), false),
            ("all", Read, Kind::Zone, MeshScope::All, true),
            ("all", Read, Kind::Dataplane, mesh("any"), true),
            ("all", Write, Kind::Dataplane, mesh("any"), false),
            ("zones", Write, Kind::Zone, MeshScope::All, true),
            ("zones", Read, Kind::Mesh, MeshScope::Any, false),
            ("nobody", Read, Kind::Mesh, MeshScope::Any, false),
        ] {
            let actual = allowed(name, access, kind, &scope);
            assert_eq!(actual, expected, "{name} {access:?} {kind} {scope}");
        }
    }

    #[test]
    fn rejects_invalid_file() {
        let binding = |fields: &str| format!("bindings:\n- {fields}\n");
        for (yaml, reason) in [
            ("", "end of input"),
            ("bindings: []\nroles: []\n", "roles"),
            (&binding("{meshes: [a], types: [Mesh], access: read}"), "must list users or groups"),
            (&binding("{users: [a], meshes: [], types: [Mesh], access: read}"), "meshes is empty"),
            (
                &binding("{users: [a], meshes: ['*', b], types: [Mesh], access: read}"),
                "with other values",
            ),
            (
                &binding("{users: [a], meshes: [a], types: [Pod], access: read}"),
                "unknown type \"Pod\"",
            ),
            (
                &binding("{users: [a], meshes: [a], types: [Zone], access: read}"),
                "is not mesh-scoped",
            ),
            (
                &binding("{users: [a], meshes: ['*'], types: [Secret], access: read}"),
                "only administrators",
            ),
            (
                &binding("{users: [a], meshes: ['*'], types: [GlobalSecret], access: read}"),
                "is internal",
            ),
            (
                &binding("{users: [a], meshes: [a], types: [DataplaneToken], access: read}"),
                "access: write",
            ),
            (&binding("{users: [a], meshes: [a], types: [Mesh], access: admin}"), "admin"),
            (&binding("{users: [a], meshes: [a], types: [Mesh], access: read, x: 1}"), "x"),
            (r#"{"bindings": [], "bindings": []}"#, "duplicate"),
            (
                &binding("{users: [a], users: [b], meshes: [a], types: [Mesh], access: read}"),
                "duplicate",
            ),
        ] {
            let error = Roles::parse(yaml).expect_err(yaml).to_string();
            assert!(error.contains(reason), "{yaml}: {error}");
        }
        assert_eq!(Roles::parse("bindings: []\n"), Ok(Roles::default()));
    }

    #[test]
    fn reloads_valid_file_and_ignores_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("roles.yaml");
        let empty = "bindings: []\n";
        std::fs::write(&path, empty).unwrap();
        let (roles_tx, roles) = watch::channel(Arc::new(Roles::default()));
        let mut reloader =
            RolesReloader { path: path.clone(), text: empty.to_owned(), roles: roles_tx };
        reloader.poll();
        assert_eq!(**roles.borrow(), Roles::default());
        std::fs::write(&path, FILE).unwrap();
        reloader.poll();
        assert_eq!(**roles.borrow(), Roles::parse(FILE).unwrap());
        let faults: [&dyn Fn(); 2] =
            [&|| std::fs::write(&path, "x").unwrap(), &|| std::fs::remove_file(&path).unwrap()];
        for inject in faults {
            inject();
            reloader.poll();
            assert!(roles.borrow().reload_error.is_some());
            assert_eq!(
                roles.borrow().bindings,
                Roles::parse(FILE).unwrap().bindings,
                "previous roles are kept"
            );
        }
        std::fs::write(&path, empty).unwrap();
        let mode = |mode| std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        mode(0o666);
        reloader.poll();
        let reason = roles.borrow().reload_error.clone().unwrap().reason.to_string();
        assert!(reason.contains("path is world-writable"), "{reason}");
        mode(0o644);
        reloader.poll();
        assert_eq!((**roles.borrow()).clone(), Roles::default());
    }
}
