//! Black-box tests of the generated configuration, using golden files and real Envoys.

#[cfg(test)]
mod ads;
#[cfg(test)]
mod applications;
#[cfg(test)]
mod cases;
#[cfg(test)]
mod certificates;
#[cfg(test)]
mod connections;
#[cfg(test)]
mod costs;
#[cfg(test)]
mod egress_routes;
#[cfg(test)]
mod envoy;
#[cfg(test)]
mod goldens;
#[cfg(test)]
mod invariants;
#[cfg(test)]
mod policies;
#[cfg(test)]
mod process;
#[cfg(test)]
mod reflect;
#[cfg(test)]
mod timeouts;
#[cfg(test)]
mod traffic;
