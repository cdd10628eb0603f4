//! Locates the Redis server, directly or through sentinels.

use redis::sentinel::{SentinelClient, SentinelClientBuilder, SentinelServerType};
use redis::{
    Client, ConnectionAddr, IntoConnectionInfo as _, RedisConnectionInfo, RedisError,
    TlsCertificates, TlsMode,
};

use crate::config::{self, CachePlace, SideTls};
use crate::side::{SideError, tls_config};

/// Finds the Redis server to use.
pub(super) enum MasterLookup {
    Server(Client, String),
    Sentinels(tokio::sync::Mutex<SentinelClient>),
}

impl MasterLookup {
    pub(super) fn new(
        settings: &config::Cache,
        password: Option<&str>,
        of_sentinels: Option<&str>,
    ) -> Result<Self, SideError> {
        let uses_tls = tls_config(&settings.tls)?.is_some();
        let root_cert = match &settings.tls {
            SideTls::Ca(path) => Some(std::fs::read(path).map_err(RedisError::from)?),
            SideTls::Off | SideTls::SystemCas => None,
        };
        let tls = uses_tls.then_some(TlsCertificates {
            client_tls: None,
            root_cert,
        });
        let endpoint = |address: &String| {
            let (host, port) = split(address);
            let host = host.to_owned();
            if uses_tls {
                ConnectionAddr::TcpTls {
                    host,
                    port,
                    insecure: false,
                    tls_params: None,
                }
            } else {
                ConnectionAddr::Tcp(host, port)
            }
        };
        match &settings.place {
            CachePlace::Server(address) => {
                let mut redis = RedisConnectionInfo::default();
                if let Some(user) = &settings.user {
                    redis = redis.set_username(user);
                }
                if let Some(password) = password {
                    redis = redis.set_password(password);
                }
                let info = endpoint(address)
                    .into_connection_info()?
                    .set_redis_settings(redis);
                let client = match tls {
                    Some(certificates) => Client::build_with_tls(info, certificates)?,
                    None => Client::open(info)?,
                };
                Ok(Self::Server(client, address.clone()))
            }
            CachePlace::Sentinels { addresses, master } => {
                let sentinels = addresses.iter().map(endpoint);
                let mut builder =
                    SentinelClientBuilder::new(sentinels, master, SentinelServerType::Master)?;
                if let Some(user) = &settings.user {
                    builder = builder.set_client_to_redis_username(user);
                }
                if let Some(password) = password {
                    builder = builder.set_client_to_redis_password(password);
                }
                if let Some(password) = of_sentinels {
                    builder = builder.set_client_to_sentinel_password(password);
                }
                if let Some(certificates) = tls {
                    builder = builder
                        .set_client_to_redis_tls_mode(TlsMode::Secure)
                        .set_client_to_redis_certificates(certificates.clone())
                        .set_client_to_sentinel_certificates(certificates);
                }
                Ok(Self::Sentinels(tokio::sync::Mutex::new(builder.build()?)))
            }
        }
    }

    pub(super) async fn find(&self) -> Result<(Client, String), RedisError> {
        match self {
            Self::Server(client, address) => Ok((client.clone(), address.clone())),
            Self::Sentinels(sentinels) => {
                let client = sentinels.lock().await.async_get_client().await?;
                let address = client.get_connection_info().addr().to_string();
                Ok((client, address))
            }
        }
    }
}

/// Splits an already validated address into host and port.
fn split(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (host, port.parse().unwrap_or(6379))
}
