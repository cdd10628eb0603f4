//! Builds clients with the token and CA of the flags, the environment or the current context, in that order.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use torc_client::{Admin, Client, ClientConfig, Credentials, Routing, read_token};

use crate::support::args::{AdminArgs, DataArgs};
use crate::support::contexts::{self, Context, variable};
use crate::support::errors::Usage;
use crate::support::output;

pub(crate) const ADMIN_DEADLINE: Duration = Duration::from_secs(20);

static FLAGS: OnceLock<AccessArgs> = OnceLock::new();
/// A command talks to one cluster: addresses that it learns from the ring get the credentials of the first ones.
static CREDENTIALS: OnceLock<Credentials> = OnceLock::new();
/// The context that supplied this command's addresses or credentials.
static CONTEXT: OnceLock<String> = OnceLock::new();

#[derive(Debug, Default, Args)]
pub(crate) struct AccessArgs {
    /// File with the token to send to nodes [env: TORC_TOKEN_FILE, or the token itself in TORC_TOKEN]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Access")]
    token_file: Option<PathBuf>,
    /// CA certificate, or a node's self-signed one, for verifying nodes; enables TLS [env: TORC_CA]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Access")]
    ca: Option<PathBuf>,
}

pub(crate) fn set_flags(flags: AccessArgs) {
    let _ = FLAGS.set(flags);
}

/// Sends no token and uses no TLS from now on, as a demo cluster expects.
pub(crate) fn use_no_credentials() {
    let _ = CREDENTIALS.set(Credentials::default());
}

/// Returns the token of the flags or the environment.
pub(crate) fn given_token() -> anyhow::Result<Option<String>> {
    let file = match (
        FLAGS.get().and_then(|flags| flags.token_file.clone()),
        variable("TORC_TOKEN"),
    ) {
        (None, Some(token)) => return Ok(Some(token)),
        (file, _) => file.or_else(|| variable("TORC_TOKEN_FILE").map(PathBuf::from)),
    };
    Ok(file.as_deref().map(read_token).transpose()?)
}

/// Returns the CA file of the flags or the environment.
pub(crate) fn given_ca() -> Option<PathBuf> {
    FLAGS
        .get()
        .and_then(|flags| flags.ca.clone())
        .or_else(|| variable("TORC_CA").map(PathBuf::from))
}

/// Returns the credentials for these addresses, or those of the cluster that this command already talks to.
pub(crate) fn credentials(addresses: &[String]) -> anyhow::Result<Credentials> {
    if let Some(known) = CREDENTIALS.get() {
        return Ok(known.clone().for_addresses(addresses));
    }
    if let Some((name, _)) = context_for(addresses)? {
        let _ = CONTEXT.set(name);
    }
    look_up_credentials(addresses)
}

fn context_for(addresses: &[String]) -> anyhow::Result<Option<(String, Context)>> {
    let context = contexts::current().map_err(|error| Usage(format!("{error:#}")))?;
    Ok(context.filter(|(_, context)| context.applies_to(addresses)))
}

/// Returns the credentials for these addresses, which need not be of the cluster that this command talks to.
pub(crate) fn look_up_credentials(addresses: &[String]) -> anyhow::Result<Credentials> {
    let (_, context) = context_for(addresses)?.unwrap_or_default();
    let mut credentials = Credentials::default();
    if let Some(token) = given_token()?.or(context.token) {
        credentials = credentials.with_token(&token)?;
    }
    if let Some(ca) = given_ca().or(context.ca) {
        credentials = credentials.with_ca_file(&ca)?;
    }
    Ok(credentials.for_addresses(addresses))
}

/// Returns the name of the context that this command connects with, if any.
pub(crate) fn context_in_use() -> Option<&'static str> {
    CONTEXT.get().map(String::as_str)
}

fn cache_credentials(addresses: &[String]) -> anyhow::Result<Credentials> {
    let credentials = credentials(addresses)?;
    let _ = CREDENTIALS.set(credentials.clone());
    Ok(credentials)
}

pub(crate) fn client(config: ClientConfig) -> anyhow::Result<Client> {
    let credentials = cache_credentials(&config.nodes)?;
    let client = Client::with_credentials(config, credentials)?;
    client.on_warning(|text| output::warnings(&[text.to_owned()]));
    Ok(client)
}

pub(crate) fn admin(addresses: Vec<String>, deadline: Duration) -> anyhow::Result<Admin> {
    let credentials = cache_credentials(&addresses)?;
    Ok(Admin::with_credentials(addresses, deadline, credentials)?)
}

/// Configures a client that uses the nodes in turn. A few requests need no ring: any node serves any key.
pub(crate) fn in_turn(nodes: &[String], deadline: Option<Duration>) -> ClientConfig {
    let mut config = ClientConfig::new(nodes);
    config.routing = Routing::InTurn;
    config.deadline = deadline.unwrap_or(config.deadline);
    config
}

/// Connects to the data API of `--node`.
pub(crate) fn data(args: &DataArgs) -> anyhow::Result<Client> {
    client(in_turn(&args.node, args.deadline))
}

/// Like [`data`], and reads as of the snapshot if one is given.
pub(crate) fn data_at(args: &DataArgs, snapshot: Option<&str>) -> anyhow::Result<Client> {
    let client = data(args)?;
    Ok(snapshot.map(|id| client.at_snapshot(id)).unwrap_or(client))
}

/// Connects to the admin API of `--admin`, with enough time for the cluster to decide a change.
pub(crate) fn cluster(args: &AdminArgs) -> anyhow::Result<Admin> {
    admin(args.admin.clone(), ADMIN_DEADLINE)
}
