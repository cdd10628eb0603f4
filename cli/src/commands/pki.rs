//! `torc pki init` and `torc pki issue`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use torc_node::pki;

use crate::support::output;

#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create a cluster's certificate authority
    Init {
        /// Output directory; created if missing
        #[arg(long, value_name = "DIR", default_value = "pki")]
        out: PathBuf,
    },
    /// Issue a node's certificate
    Issue {
        /// The node's name, as in --name
        name: String,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR", default_value = "pki")]
        pki: PathBuf,
        /// DNS name that HTTPS clients use; repeatable. Without --dns and --ip a renewal keeps the old names
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        dns: Vec<String>,
        /// IP address that HTTPS clients use; repeatable
        #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
        ip: Vec<std::net::IpAddr>,
    },
}

pub(crate) fn run(command: PkiCommand) -> anyhow::Result<ExitCode> {
    match command {
        PkiCommand::Init { out } => {
            pki::init(&out)?;
            output::line(format!(
                "created a certificate authority in {0}: copy {1} to every node, and keep {2} \
                 only where you issue certificates (`torc pki issue NAME --pki {0}`)",
                out.display(),
                pki::CA_CERTIFICATE,
                pki::CA_KEY
            ))?;
        }
        PkiCommand::Issue {
            name,
            pki,
            dns: mut hosts,
            ip,
        } => {
            hosts.extend(ip.iter().map(ToString::to_string));
            let issued = pki::issue_for_hosts(&pki, &name, &hosts)?;
            output::line(format!(
                "issued {} and {}: copy both and {} to the node's --pki directory",
                issued.certificate.display(),
                issued.key.display(),
                pki::CA_CERTIFICATE
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
