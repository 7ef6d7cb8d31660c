//! ZoneIngress and ZoneEgress validation.

use super::{Report, address};
use crate::spec::{Admin, ZoneEgress, ZoneIngress};

pub(super) fn check(ingress: &ZoneIngress, report: &mut Report) {
    let networking = &ingress.networking;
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
    check_ports(networking.port, networking.admin.as_ref(), report);
}

pub(super) fn check_egress(ZoneEgress { networking, .. }: &ZoneEgress, report: &mut Report) {
    check_ports(networking.port, networking.admin.as_ref(), report);
    match &*networking.address {
        "" => report.reject("networking.address", "must be set"),
        text => address::check_reachable(text, "networking.address", report),
    }
}

fn check_ports(port: u16, admin: Option<&Admin>, report: &mut Report) {
    if port == 0 {
        report.reject("networking.port", "port must be in the range [1, 65535]");
    } else if admin.is_some_and(|admin| admin.port == port) {
        report.reject("networking.admin.port", "must differ from networking.port");
    }
}
