config: {audit-log: /audit/log.json, zone: $(MACHINE)}
extraEnv: [{name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
extraEnvFrom: [{configMapRef: {name: proxy}}]
extraVolumes: [{name: audit, emptyDir: {}}]
extraVolumeMounts: [{name: audit, mountPath: /audit}]
extraContainers: [{name: shipper, image: shipper, volumeMounts: [{name: audit, mountPath: /audit}]}]
extraInitContainers: [{name: prepare, image: shipper}]
