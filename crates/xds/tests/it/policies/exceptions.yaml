# Fields for which no two valid specs that differ only in the field yield different configurations,
# by reason. A pattern may have one *.
It must agree with the field that is set beside it, so it cannot change alone:
- MeshAccessLog.*.backends[].type
- MeshAccessLog.*.format.type
- MeshHTTPRoute.*.filters[].type
- MeshHTTPRoute.*.filters[].requestRedirect.path.type
- MeshHTTPRoute.*.filters[].urlRewrite.path.type
It is required and has one supported value:
- MeshAccessLog.from[].targetRef.kind
- MeshTimeout.from[].targetRef.kind
It only permits tags, and a subset without tags is the whole service:
- MeshTrafficPermission.from[].targetRef.kind
Validation rejects every value but the default:
- MeshHTTPRoute.*.requestMirror.backendRef.weight
- MeshTrafficPermission.from[].targetRef.namespace
- MeshTrafficPermission.from[].targetRef.sectionName
It selects an inbound, so validation rejects it for a kind that configures only outbounds:
- MeshHTTPRoute.targetRef.sectionName
- MeshTCPRoute.targetRef.sectionName
- MeshRetry.targetRef.sectionName
It names the default:
- TrafficRoute.conf.loadBalancer.roundRobin
