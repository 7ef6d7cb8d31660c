//! Zone metrics, computed at scrape time.

use higuma_kds::inbox::Flow;
use higuma_model::Kind;
use higuma_model::spec::ZoneInsight;
use higuma_rest::Progress as _;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::ZoneRegistry;

/// Collector for cluster-wide zone counts and this node's streams and zone progress.
pub(crate) struct ZonesCollector(pub(crate) ZoneRegistry);

impl std::fmt::Debug for ZonesCollector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ZonesCollector")
    }
}

impl Collector for ZonesCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let ZoneRegistry { store, streams, reports, .. } = &self.0;
        let snapshot = store.snapshot();
        let names: Vec<&str> = snapshot.of_kind(Kind::Zone).map(|z| z.key.name()).collect();
        let online = snapshot
            .of_kind(Kind::ZoneInsight)
            .filter(|insight| insight.decode::<ZoneInsight>().is_ok_and(|i| i.is_online()));
        let open = streams.watch().borrow().clone();
        let flows = |flow| open.values().flat_map(|s| s.values()).filter(move |s| s.flow == flow);
        gauge(&mut encoder, "zones", "Number of zones", [("", names.len() as u64)])?;
        let online = [("", online.count() as u64)];
        gauge(&mut encoder, "zones_online", "Number of zones connected to any node", online)?;
        for (name, help, flow) in [
            (
                "kds_streams_to_zones",
                "Number of open global-to-zone streams on this node",
                Flow::ToZone,
            ),
            (
                "kds_streams_from_zones",
                "Number of open zone-to-global streams on this node",
                Flow::ToGlobal,
            ),
        ] {
            gauge(&mut encoder, name, help, [("", flows(flow).count() as u64)])?;
        }
        // Export only locally connected zones, so that each zone has one series across the cluster.
        let local = names.iter().filter(|zone| open.contains_key(**zone));
        let reported: Vec<_> =
            local.filter_map(|zone| Some((*zone, reports.zone(zone)?))).collect();
        let fenced = reported.iter().map(|(zone, p)| (*zone, u64::from(p.fenced.is_some())));
        gauge(&mut encoder, "zone_fenced", "Whether the zone is fenced (1) or not (0)", fenced)?;
        let reported: Vec<_> = reported.iter().filter(|(_, p)| p.fenced.is_none()).collect();
        let received = reported.iter().map(|(zone, progress)| (*zone, progress.received));
        gauge(
            &mut encoder,
            "zone_received_version",
            "Latest version received by the zone",
            received,
        )?;
        let version = reported.iter().map(|(zone, progress)| (*zone, progress.version));
        gauge(
            &mut encoder,
            "zone_version",
            "Latest version applied by all proxies in the zone",
            version,
        )?;
        let proxies = reported.iter().map(|(zone, progress)| (*zone, progress.proxies.into()));
        gauge(&mut encoder, "zone_proxies", "Number of connected proxies in the zone", proxies)
    }
}

/// Encodes a gauge with one value per zone. An empty zone name omits the label.
fn gauge<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (&'a str, u64)>,
) -> Result<(), std::fmt::Error> {
    let name = format!("higuma_{name}");
    let mut metric = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
    for (zone, value) in values {
        let value = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
        if zone.is_empty() {
            return value.encode(metric);
        }
        value.encode(metric.encode_family(&[("zone", zone)])?)?;
    }
    Ok(())
}
