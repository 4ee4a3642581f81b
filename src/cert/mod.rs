//! `basalt cert`: a CA in a directory, and the certificates that it issues.

mod authority;
mod files;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::value_parser;
use net::CertificateInfo;

use self::authority::{Authority, Subject, new_key};
pub use self::files::Directory;
use crate::launch::print;

/// The common name, and file name, of the certificate that nodes and PD members use.
pub const NODE: &str = "node";
/// The same for the first client.
pub const ADMIN: &str = "admin";
/// The longest common name of RFC 5280.
const NAME_CHARS_MAX: usize = 64;

/// The arguments of `basalt cert`.
#[derive(clap::Args)]
pub struct CertArgs {
    /// Directory of the CA and its certificates.
    #[arg(long, global = true, default_value = "certs")]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Create a CA, the certificate `node` for nodes and PD members, and the client certificate `admin`.
    Init {
        /// Comma-separated DNS names and IP addresses that the nodes and PD members advertise.
        #[arg(long, value_delimiter = ',', value_parser = host, default_value = "localhost,127.0.0.1,::1")]
        hosts: Vec<String>,
        /// Days for which the CA is valid.
        #[arg(long, default_value_t = 3650, value_parser = value_parser!(u16).range(1..))]
        ca_days: u16,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Issue a certificate with a new key.
    Issue {
        /// The common name: `node` for a node or PD member, or else the name of a user.
        #[arg(value_parser = common_name)]
        name: String,
        /// Comma-separated DNS names and IP addresses of a server. Without them, only a client can use the certificate.
        #[arg(long, value_delimiter = ',', value_parser = host)]
        hosts: Vec<String>,
        /// Write FILE.pem and FILE-key.pem. Defaults to the common name.
        #[arg(long)]
        file: Option<String>,
        /// Replace these files if they exist.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Replace certificates by new ones with the same name, hosts and key.
    Renew {
        /// The certificates' file names, without `.pem`.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// List the certificates, with their names, hosts and expiry times.
    List,
}

#[derive(clap::Args)]
struct Lifetime {
    /// Days for which a certificate is valid. It never outlasts its CA.
    #[arg(long, default_value_t = 365, value_parser = value_parser!(u16).range(1..))]
    days: u16,
}

/// Runs `basalt cert`.
pub fn run(args: CertArgs) -> Result<()> {
    let directory = Directory(args.dir);
    let written = match args.command {
        Command::Init { hosts, ca_days, lifetime } => init(&directory, hosts, ca_days, lifetime.days)?,
        Command::Issue { name, hosts, file, force, lifetime } => {
            ensure!(name != NODE || !hosts.is_empty(), "a node's certificate must name its hosts; set --hosts");
            let file = files::checked_name(file.as_ref().unwrap_or(&name))?;
            let authority = Authority::open(&directory)?;
            if !force {
                directory.refuse_existing(&[file], "use `basalt cert renew`, another --file, or --force")?;
            }
            vec![issue(&directory, &authority, file, &Subject { name: name.clone(), hosts }, lifetime.days)?]
        }
        Command::Renew { files, lifetime } => renew(&directory, &files, lifetime.days)?,
        Command::List => directory.certificates()?,
    };
    print(&table(&written))
}

fn init(directory: &Directory, hosts: Vec<String>, ca_days: u16, days: u16) -> Result<Vec<PathBuf>> {
    directory.refuse_existing(&[files::CA, NODE, ADMIN], "use `basalt cert issue` or `renew`, or another --dir")?;
    let authority = Authority::create(directory, ca_days)?;
    let node = issue(directory, &authority, NODE, &Subject { name: NODE.into(), hosts }, days)?;
    let admin = issue(directory, &authority, ADMIN, &Subject { name: ADMIN.into(), hosts: Vec::new() }, days)?;
    Ok(vec![directory.certificate(files::CA), node, admin])
}

fn issue(directory: &Directory, authority: &Authority, file: &str, subject: &Subject, days: u16) -> Result<PathBuf> {
    let key = new_key()?;
    let certificate = authority.sign(subject, &key, days)?;
    directory.write_key(file, &key)?;
    directory.write_certificate(file, &certificate)
}

/// The key stays, so that a running process never finds a new certificate beside an old key.
fn renew(directory: &Directory, files: &[String], days: u16) -> Result<Vec<PathBuf>> {
    let authority = Authority::open(directory)?;
    let sign = |file: &String| {
        let (old, key) = directory.read(files::checked_name(file)?)?;
        authority.sign(&Subject { name: old.common_name, hosts: old.hosts }, &key, days)
    };
    let renewed: Vec<String> = files.iter().map(sign).collect::<Result<_>>()?;
    files.iter().zip(renewed).map(|(file, certificate)| directory.write_certificate(file, &certificate)).collect()
}

fn table(paths: &[PathBuf]) -> String {
    let row = |path: &Path| match CertificateInfo::read(path) {
        Ok(info) => {
            let expires = jiff::Timestamp::from_second(info.not_after as i64).unwrap_or(jiff::Timestamp::MAX);
            let [name, hosts] = [info.common_name, info.hosts.join(",")].map(|text| text.escape_debug().to_string());
            vec![path.display().to_string(), name, expires.to_string(), hosts]
        }
        Err(_) => vec![path.display().to_string(), "(no certificate)".into()],
    };
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(["FILE", "NAME", "EXPIRES", "HOSTS"]);
    table.add_rows(paths.iter().map(|path| row(path))).trim_fmt()
}

fn common_name(name: &str) -> Result<String> {
    ensure!((1..=NAME_CHARS_MAX).contains(&name.chars().count()), "a name has 1 to {NAME_CHARS_MAX} characters");
    ensure!(!name.contains(char::is_control), "a name has no control characters");
    Ok(name.into())
}

fn host(host: &str) -> Result<String> {
    match host.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => bail!("no client connects to it; give the advertised host"),
        Ok(_) => Ok(host.into()),
        Err(_) => {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
            let is_label = |label: &str| (1..64).contains(&label.len()) && label.chars().all(is_allowed);
            let is_name = host.trim_prefix("*.").split('.').all(is_label);
            is_name.then(|| host.into()).context("expected a DNS name or an IP address, without a scheme or port")
        }
    }
}
