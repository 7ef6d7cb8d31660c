//! The global control plane: one member of the Raft cluster that holds meshes and policies.

mod authn;
mod divergence;
mod flags;
mod kds;
mod kubernetes;
mod mutant;
mod pacing;
mod run;
mod secrets;
#[cfg(feature = "simulation")]
pub mod simulated;
mod zone_cas;
mod zones;

pub use authn::ZoneAuth;
pub use flags::RunArgs;
pub use higuma_rest::{MemberFlag, member_list};
pub use run::run;

/// Offline operations on the data of a stopped global node.
pub mod offline {
    pub use higuma_store::{
        Backup, BackupError, BackupVerifier, NodeId, RestoreError, SecretsKeys, SeedError,
        Survivor, SurvivorError, SurvivorSummary, restore,
    };
}
