use serde_json::json;

use super::*;
use crate::testing::{self, dataplane};
use crate::{Audience, Capabilities, Key, Kind, Labels, Principal, Resource, Spec, labels};

const NAMESPACE: Principal = Principal::Namespace(Capabilities::NONE);
const USER: Principal = Principal::User(Capabilities::NONE);

fn quotas(settings: &str) -> Quotas {
    let settings = settings.split(',').map(|setting| setting.parse().unwrap());
    Quotas::new(DEFAULT_QUOTA_BYTES, settings.collect())
}

/// Returns a policy of zone east with a spec of `bytes`, from a Kubernetes namespace or else from REST.
fn policy(namespace: Option<&str>, bytes: usize) -> Resource {
    let mut resource = Resource {
        key: Key::new(Kind::MeshTimeout, "default", "policy"),
        labels: Labels::new(),
        spec: Spec::Json(json!({"padding": " ".repeat(bytes)}).to_string().into()),
        ..testing::mesh("default").resource(Owner::zone("east"), 1)
    };
    if let Some(namespace) = namespace {
        for label in [labels::NAMESPACE, labels::SOURCE_NAMESPACE] {
            resource.labels.insert(label.to_owned(), namespace.to_owned());
        }
    }
    resource
}

fn pod(name: &str, service: &str) -> Resource {
    let pod = dataplane(name).label(labels::NAMESPACE, "shop").tag("kuma.io/service", service);
    pod.inbound(80).resource(Owner::zone("east"), 1)
}

/// Adds copies of `resource` until one is rejected, and returns the reason.
fn fill(ledger: &mut Ledger, quotas: &Quotas, principal: Principal, resource: &Resource) -> String {
    let error = (0..2000).find_map(|_| ledger.charge(quotas, principal, None, resource).err());
    error.expect("no limit was reached").to_string()
}

#[test]
fn full_namespace_leaves_room_for_the_others() {
    let mut ledger = Ledger::default();
    for bytes in [100_000, 1000, 0] {
        let error = fill(&mut ledger, Quotas::DEFAULT, NAMESPACE, &policy(Some("evil"), bytes));
        assert!(error.starts_with("namespace evil would exceed its policies quota"), "{error}");
        assert!(error.contains("--quota namespace/evil.policies=LIMIT"), "{error}");
    }

    ledger.charge(Quotas::DEFAULT, NAMESPACE, None, &policy(Some("shop"), 100_000)).unwrap();
    ledger.charge(Quotas::DEFAULT, USER, None, &policy(None, 100_000)).unwrap();
}

#[test]
fn egresses_cannot_fill_the_storage_of_their_zone() {
    let egress = Resource { key: Key::new(Kind::ZoneEgress, "", "egress"), ..policy(None, 0) };
    let error = fill(&mut Ledger::default(), Quotas::DEFAULT, Principal::Proxy, &egress);
    assert!(error.contains("--quota zone/east.egresses=LIMIT"), "{error}");
}

#[test]
fn full_mesh_leaves_room_for_the_others() {
    let mut ledger = Ledger::default();
    let error = fill(&mut ledger, Quotas::DEFAULT, USER, &policy(None, 100_000));
    assert!(error.starts_with("mesh default would exceed its policies quota"), "{error}");

    let key = Key::new(Kind::MeshTimeout, "other", "policy");
    ledger.charge(Quotas::DEFAULT, USER, None, &Resource { key, ..policy(None, 100_000) }).unwrap();
}

#[test]
fn tenants_together_leave_a_reserve_that_the_global_accepts() {
    let quotas = quotas("zone.policies=512KiB");
    let mut ledger = Ledger::default();
    for bytes in [10_000, 0] {
        let error = fill(&mut ledger, &quotas, NAMESPACE, &policy(Some("evil"), bytes));
        assert!(error.starts_with("zone east would exceed its policies quota"), "{error}");
    }

    ledger.charge(&quotas, Principal::Zone, None, &policy(None, 60_000)).unwrap();
    ledger.charge(&quotas, Principal::Zone, None, &policy(None, 60_000)).unwrap_err();
}

#[test]
fn tenants_cannot_use_the_reserve_of_the_state_quota() {
    let quotas = Quotas::new(80_000, Vec::new());
    let mut ledger = Ledger::default();
    let error = fill(&mut ledger, &quotas, USER, &policy(None, 100));
    assert!(error.contains("--state-quota") && ledger.bytes() <= 70_000, "{error}");
}

#[test]
fn account_above_its_limit_can_change_without_growing() {
    let stored = policy(Some("shop"), 1 << 20);
    let mut ledger = Ledger::default();
    ledger.replace(None, Some(&stored));

    let larger = policy(Some("shop"), (1 << 20) + 1);
    ledger.charge(Quotas::DEFAULT, NAMESPACE, Some(&stored), &larger).unwrap_err();
    ledger.charge(Quotas::DEFAULT, NAMESPACE, Some(&stored), &stored).unwrap();
    ledger.charge(Quotas::DEFAULT, Principal::Proxy, None, &pod("web-1", "web")).unwrap();
}

#[test]
fn service_counts_once_until_its_last_pod_is_gone() {
    let quotas = quotas("namespace.services=1");
    let pods = [pod("web-1", "web"), pod("web-2", "web")];
    let mut ledger = Ledger::default();
    for pod in &pods {
        ledger.charge(&quotas, Principal::Proxy, None, pod).unwrap();
    }

    for stored in &pods {
        ledger.charge(&quotas, Principal::Proxy, None, &pod("api-1", "api")).unwrap_err();
        ledger.replace(Some(stored), None);
    }
    assert_eq!(ledger, Ledger::default());
    ledger.charge(&quotas, Principal::Proxy, None, &pod("api-1", "api")).unwrap();
}

#[test]
fn credential_for_one_mesh_cannot_spend_a_namespace_of_another() {
    let quotas = quotas("namespace.services=1");
    let mut ledger = Ledger::default();
    ledger.charge(&quotas, Principal::Proxy, None, &pod("web-1", "web")).unwrap();

    let key = Key::new(Kind::Dataplane, "other", "api-1");
    ledger
        .charge(&quotas, Principal::Proxy, None, &Resource { key, ..pod("api-1", "api") })
        .unwrap();
}

#[test]
fn subset_in_a_route_of_a_namespace_counts_eight_times() {
    let route = |version: &str| {
        let backend =
            json!({"kind": "MeshServiceSubset", "name": "api", "tags": {"version": version}});
        let rule = json!({"default": {"backendRefs": [backend]}});
        let to = json!({"targetRef": {"kind": "MeshService", "name": "api"}, "rules": [rule]});
        Resource {
            key: Key::new(Kind::MeshTCPRoute, "default", version),
            spec: Spec::Json(json!({"to": [to]}).to_string().into()),
            ..policy(Some("shop"), 0)
        }
    };

    let quotas = quotas("namespace.subsets=15");
    let mut ledger = Ledger::default();
    ledger.charge(&quotas, NAMESPACE, None, &route("v1")).unwrap();
    let error = ledger.charge(&quotas, NAMESPACE, None, &route("v2")).unwrap_err().to_string();
    assert!(error.contains("--quota namespace/shop.subsets"), "{error}");
}

#[test]
fn one_service_cannot_add_subsets_without_limit() {
    let quotas = quotas("service.subsets=5");
    let mut ledger = Ledger::default();
    let mut register = |service: &str, id: &str| {
        let proxy = dataplane(id).tag("kuma.io/service", service).tag("id", id).inbound(80);
        ledger.charge(&quotas, Principal::Proxy, None, &proxy.resource(Owner::zone("east"), 1))
    };

    register("web", "a").unwrap();
    register("web", "b").unwrap();
    let error = register("web", "c").unwrap_err().to_string();
    assert!(error.contains("--quota service/default/web.subsets"), "{error}");
    register("api", "c").unwrap();
}

#[test]
fn named_setting_overrides_that_of_its_scope() {
    let quotas = quotas("namespace/shop.policies=2MiB,namespace.policies=7,user/a.b.changes=5");
    assert_eq!(quotas.limit(QuotaScope::Namespace, "shop", Metric::Policies), Some(2 << 20));
    assert_eq!(quotas.limit(QuotaScope::Namespace, "bank", Metric::Policies), Some(7));
    assert_eq!(quotas.changes_per_minute(QuotaScope::User, "a.b"), 5);
}

#[test]
fn rejects_invalid_settings() {
    for (setting, reason) in [
        ("services=1", "expected SCOPE[/NAME].METRIC=LIMIT"),
        ("team.services=1", "unknown scope"),
        ("user.services=1", "a user has no quota \"services\"; expected one of changes"),
        ("zone.services=0", "greater than zero"),
        ("zone.services=1MiB", "greater than zero"),
        ("zone.storage=99999999999999GiB", "greater than zero"),
    ] {
        let error = setting.parse::<QuotaSetting>().unwrap_err().to_string();
        assert!(error.contains(reason), "{setting}: {error}");
    }
}

#[test]
fn mesh_cannot_multiply_host_name_templates_by_servers() {
    let selectors = json!([{"match": {"kuma.io/service": "*"}}]);
    let conf = json!({"host": "{{.name}}.mesh", "port": "80", "parameters": [{"name": "name"}]});
    let server = json!({"tags": {"kuma.io/service": "same"}, "networking": {"address": "a:80"}});

    for (kind, spec, metric) in [
        (Kind::VirtualOutbound, json!({"selectors": selectors, "conf": conf}), "virtual-outbounds"),
        (Kind::ExternalService, server, "mesh-services"),
    ] {
        let key = Key::new(kind, "default", "example");
        let resource =
            Resource { key, spec: Spec::Json(spec.to_string().into()), ..policy(None, 0) };
        let error = fill(&mut Ledger::default(), Quotas::DEFAULT, USER, &resource);
        assert!(error.contains(metric), "{error}");
    }
}

#[test]
fn proxies_cannot_displace_the_ingress_of_their_zone() {
    let quotas = quotas("zone.storage=64KiB,service.storage=16KiB");
    let proxy = dataplane("evil")
        .tag("kuma.io/service", "evil")
        .inbound(80)
        .resource(Owner::zone("east"), 1);
    let proxy = Resource { audience: Audience::None, ..proxy };

    let mut ledger = Ledger::default();
    let error = fill(&mut ledger, &quotas, Principal::Proxy, &proxy);
    assert!(error.starts_with("service default/"), "{error}");

    fill(&mut ledger, &quotas, Principal::Zone, &proxy);
    let shared =
        Resource { audience: Audience::AllExcept(Owner::zone("east")), ..policy(None, 4000) };
    ledger.charge(&quotas, Principal::Zone, None, &shared).unwrap();
}

#[test]
fn no_tenant_can_fill_a_quota_of_its_zone() {
    let limit = |scope, metric| Quotas::DEFAULT.limit(scope, "any", metric).unwrap();
    for metric in [
        Metric::Storage,
        Metric::Policies,
        Metric::Shared,
        Metric::MeshServices,
        Metric::Subsets,
        Metric::OmittedHosts,
    ] {
        for tenant in [QuotaScope::Mesh, QuotaScope::Namespace] {
            assert!(4 * limit(tenant, metric) <= limit(QuotaScope::Zone, metric), "{metric:?}");
        }
    }
}

#[test]
fn global_keeps_no_accounts_for_the_services_of_a_zone() {
    let scopes = |resource: &Resource| {
        Vec::from_iter(charge::charges(resource).iter().map(|charge| charge.account.scope))
    };
    let mut proxy =
        dataplane("web").tag("kuma.io/service", "web").inbound(80).resource(Owner::zone("east"), 1);
    assert_eq!(scopes(&proxy), [QuotaScope::Zone, QuotaScope::Vms, QuotaScope::Service]);

    proxy.labels.insert(labels::DISPLAY_NAME.to_owned(), "web".to_owned());
    proxy.key = crate::policy_scope::zone_copy_key(&proxy.key, "east");
    assert_eq!(scopes(&proxy), [QuotaScope::Zone]);
}

#[test]
fn many_outbounds_count_as_more_than_their_size() {
    let mut proxy = dataplane("web").label(labels::NAMESPACE, "shop").tag("kuma.io/service", "web");
    for port in 1..=10_000 {
        proxy = proxy.outbound(port, "api");
    }
    let proxy = proxy.inbound(80).resource(Owner::zone("east"), 1);

    let mut ledger = Ledger::default();
    for _ in 0..13 {
        ledger.charge(Quotas::DEFAULT, Principal::Proxy, None, &proxy).unwrap();
    }
    let error = ledger.charge(Quotas::DEFAULT, Principal::Proxy, None, &proxy).unwrap_err();
    assert!(error.to_string().contains("storage quota"), "{error}");
}

#[test]
fn reachable_backends_count_as_more_than_their_size() {
    let backend = json!({"kind": "MeshService", "labels": {"a": "v"}});
    let settings = json!({"reachableBackends": {"refs": vec![backend; 5_000]}});
    let spec = json!({"networking": {"transparentProxying": settings}});
    let proxy = dataplane("web").label(labels::NAMESPACE, "shop").resource(Owner::zone("east"), 1);
    let proxy = Resource { spec: Spec::Json(spec.to_string().into()), ..proxy };

    // Each has 210 kB, and takes about 8 MB when it is indexed.
    let mut ledger = Ledger::default();
    for _ in 0..8 {
        ledger.charge(Quotas::DEFAULT, Principal::Proxy, None, &proxy).unwrap();
    }
    let error = ledger.charge(Quotas::DEFAULT, Principal::Proxy, None, &proxy).unwrap_err();
    assert!(error.to_string().contains("storage quota"), "{error}");
}
