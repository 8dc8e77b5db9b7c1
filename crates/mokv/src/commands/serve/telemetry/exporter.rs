//! Sends spans to the collector, over gRPC or HTTP, and reports when that fails.

use std::error::Error;
use std::fs;
use std::future::ready;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::problems::{Problem, Tracker};
use opentelemetry_otlp::{Protocol, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use tokio::runtime::Handle;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::settings::{Settings, TlsFiles};

/// Begins the text of every problem with the export.
pub(super) const CANNOT_EXPORT: &str = "can't export traces (check the collector and the OTEL_* variables)";

type Fault = Box<dyn Error>;

/// The OTLP exporter, which runs on the node's runtime and reports its failures.
#[derive(Debug)]
pub(super) struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    runtime: Handle,
    problem: Mutex<Tracker>,
}

impl Exporter {
    pub(super) fn new(Settings { protocol, tls, timeout, .. }: &Settings) -> Result<Self, Fault> {
        let (builder, pem) = (opentelemetry_otlp::SpanExporter::builder(), tls.as_ref().map(Pem::read).transpose()?);
        let otlp = if *protocol == Protocol::Grpc {
            let builder = builder.with_tonic().with_protocol(*protocol).with_timeout(*timeout);
            pem.into_iter().fold(builder, |builder, pem| builder.with_tls_config(pem.for_grpc())).build()?
        } else {
            let client = reqwest::Client::builder().tls_backend_preconfigured(pem.unwrap_or_default().for_http()?);
            let builder = builder.with_http().with_protocol(*protocol).with_timeout(*timeout);
            builder.with_http_client(client.timeout(*timeout).build()?).build()?
        };
        Ok(Self { otlp, runtime: Handle::current(), problem: Mutex::new(Tracker::new(Problem::Traces)) })
    }
}

impl SpanExporter for Exporter {
    fn export(&self, batch: Vec<SpanData>) -> impl Future<Output = OTelSdkResult> + Send {
        // The SDK calls this on a thread of its own, which has no runtime for the network.
        let exported = self.runtime.block_on(self.otlp.export(batch));
        let reason = |error: &OTelSdkError| match error {
            OTelSdkError::InternalFailure(reason) => reason.clone(),
            other => other.to_string(),
        };
        self.problem.locked().check(CANNOT_EXPORT, exported.as_ref().map_err(reason));
        ready(exported)
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.otlp.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}

/// The content of the [`TlsFiles`].
#[derive(Default)]
struct Pem {
    ca: Option<Vec<u8>>,
    /// The client's certificate and key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl Pem {
    fn read(TlsFiles { ca, certificate, key }: &TlsFiles) -> Result<Self, Fault> {
        let read = |path: &Path| fs::read(path).map_err(|error| format!("can't read {}: {error}", path.display()));
        let certificates = |path: &Path| {
            let pem = read(path)?;
            CertificateDer::from_pem_slice(&pem)
                .map_err(|_| format!("{} has no certificate in PEM format", path.display()))?;
            Ok::<_, String>(pem)
        };
        let identity = match (certificate, key) {
            (Some(certificate), Some(key)) => Some((certificates(certificate)?, read(key)?)),
            (None, None) => None,
            _ => return Err("set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY".into()),
        };
        Ok(Self { ca: ca.as_deref().map(certificates).transpose()?, identity })
    }

    fn for_grpc(self) -> ClientTlsConfig {
        let config = match self.ca {
            Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)),
            None => ClientTlsConfig::new().with_native_roots(),
        };
        self.identity
            .into_iter()
            .fold(config, |config, (certificate, key)| config.identity(Identity::from_pem(certificate, key)))
    }

    fn for_http(self) -> Result<ClientConfig, Fault> {
        let certificates = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca {
            Some(ca) => certificates(ca)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let config = ClientConfig::builder().with_root_certificates(roots);
        Ok(match self.identity {
            Some((chain, key)) => {
                config.with_client_auth_cert(certificates(&chain)?, PrivateKeyDer::from_pem_slice(&key)?)?
            }
            None => config.with_no_client_auth(),
        })
    }
}
