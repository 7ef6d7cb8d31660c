//! TrafficPermission and TrafficRoute: `kuma.mesh.v1alpha1`.

use higuma_policy::legacy::{TrafficPermission, TrafficRoute};

use crate::{Kind, KindSpec};

impl KindSpec for TrafficPermission {
    const KIND: Kind = Kind::TrafficPermission;
}

impl KindSpec for TrafficRoute {
    const KIND: Kind = Kind::TrafficRoute;
}
