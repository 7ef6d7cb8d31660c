# Fields for which no two valid specs that differ only in the field yield different configurations,
# by reason. A pattern may have one *.
It must agree with the field that is set beside it, so it cannot change alone:
- MeshAccessLog.*.backends[].type
- MeshAccessLog.*.format.type
- MeshHTTPRoute.*.filters[].type
- MeshHTTPRoute.*.filters[].requestRedirect.path.type
- MeshHTTPRoute.*.filters[].urlRewrite.path.type
- MeshLoadBalancingStrategy.*.hashPolicies[].type
- MeshMetric.default.backends[].type
- MeshPassthrough.default.appendMatch[].type
- MeshTrace.default.backends[].type
It is required and has one supported value:
- "*.openTelemetry.backendRef.kind"
- MeshCircuitBreaker.from[].targetRef.kind
- MeshRateLimit.from[].targetRef.kind
- MeshTLS.from[].targetRef.kind
- MeshAccessLog.from[].targetRef.kind
- MeshTimeout.from[].targetRef.kind
It only permits tags, and a subset without tags is the whole service:
- MeshTrafficPermission.from[].targetRef.kind
- MeshFaultInjection.from[].targetRef.kind
- MeshPassthrough.targetRef.kind
- MeshTLS.targetRef.kind
Validation rejects every value but the default:
- MeshHTTPRoute.*.requestMirror.backendRef.weight
- MeshFaultInjection.from[].targetRef.namespace
- MeshFaultInjection.from[].targetRef.sectionName
- MeshTrafficPermission.from[].targetRef.namespace
- MeshTrafficPermission.from[].targetRef.sectionName
It selects an inbound, so validation rejects it for a kind that configures none:
- MeshHealthCheck.targetRef.sectionName
- MeshLoadBalancingStrategy.targetRef.sectionName
- MeshMetric.targetRef.sectionName
- MeshPassthrough.targetRef.sectionName
- MeshTrace.targetRef.sectionName
- MeshHTTPRoute.targetRef.sectionName
- MeshTCPRoute.targetRef.sectionName
- MeshRetry.targetRef.sectionName
It only tells the backends of a policy apart:
- MeshMetric.default.backends[].prometheus.clientId
It has no fields, and the type beside it chooses the algorithm:
- MeshLoadBalancingStrategy.*.loadBalancer.random
- MeshLoadBalancingStrategy.*.loadBalancer.roundRobin
It names the default:
- TrafficRoute.conf.loadBalancer.roundRobin
