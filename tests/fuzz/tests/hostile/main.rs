//! A hostile namespace, role and zone write extreme documents of all kinds. Everything passes through
//! the real admission, KDS and xDS code, and bystanders must change only as `docs/concepts/security.md`
//! allows.
//!
//! `HIGUMA_SEED` selects the first seed. `MINUTES` is the length of the long run.

#[cfg(test)]
mod attack;
#[cfg(test)]
mod checks;
#[cfg(test)]
mod documents;
#[cfg(test)]
mod system;

#[cfg(test)]
mod tests {
    use super::attack::{Attacker, first_seed, run};

    #[test]
    fn hostile_namespace_is_contained() {
        run(Attacker::Namespace, first_seed());
    }

    #[test]
    fn hostile_role_is_contained() {
        run(Attacker::Role, first_seed());
    }

    #[test]
    fn hostile_role_with_all_capabilities_stays_in_its_mesh() {
        run(Attacker::PrivilegedRole, first_seed());
    }

    #[test]
    fn hostile_zone_is_contained() {
        run(Attacker::Zone, first_seed());
    }

    mod long {
        use std::time::{Duration, Instant};

        use super::*;

        /// Far more than a step takes, and far less than work that is quadratic in a quota.
        const MAX_STEP_TIME: Duration = Duration::from_secs(10);

        #[test]
        fn hostile_owners_are_contained() {
            let minutes = std::env::var("MINUTES").map_or(60, |text| text.parse().unwrap());
            let end = Instant::now() + Duration::from_secs(60 * minutes);

            for seed in (first_seed() + 1..).take_while(|_| Instant::now() < end) {
                for attacker in Attacker::ALL {
                    let slowest = run(attacker, seed);
                    assert!(slowest <= MAX_STEP_TIME, "{attacker:?}, seed {seed}: {slowest:?}");
                }
            }
        }
    }
}
