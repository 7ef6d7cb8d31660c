//! ZoneIngress validation.

use super::{Report, address};
use crate::spec::ZoneIngress;

pub(super) fn check(ingress: &ZoneIngress, report: &mut Report) {
    let networking = &ingress.networking;
    if networking.port == 0 {
        report.reject("networking.port", "port must be in the range [1, 65535]");
    }
    if !networking.address.is_empty() {
        address::check_reachable(&networking.address, "networking.address", report);
    }
    let advertised = &networking.advertised_address;
    match (advertised.is_empty(), networking.advertised_port) {
        (false, None | Some(0)) => {
            let reason = "has to be defined with advertisedAddress";
            report.reject("networking.advertisedPort", reason);
        }
        (true, Some(1..)) => {
            let reason = "has to be defined with advertisedPort";
            report.reject("networking.advertisedAddress", reason);
        }
        _ => {}
    }
    if !advertised.is_empty() {
        address::check_reachable(advertised, "networking.advertisedAddress", report);
    }
    if networking
        .admin
        .as_ref()
        .is_some_and(|admin| admin.port != 0 && admin.port == networking.port)
    {
        report.reject("networking.admin.port", "must differ from networking.port");
    }
}
