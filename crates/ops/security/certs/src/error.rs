//! The errors of this crate. Each says what to do next.

use std::path::PathBuf;

/// Why a command failed. Only `File` and `Crypto` can occur after it has begun to write.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{}: {}", .0.display(), gocompat::of_system(.1))]
    File(PathBuf, std::io::Error),
    #[error("cannot create a key or a certificate: {0}")]
    Crypto(#[from] rcgen::Error),
    #[error(
        "{0:?} cannot be a name. Use up to 64 letters, digits and the characters . _ - : @, starting with a letter or \
         a digit. The names ca, ca.crt, ca.key and mainstay-member are reserved"
    )]
    Name(String),
    #[error(
        "{0:?} is not an address at which a member can be reached. Give an IP address, a host name, a URL, or a \
         wildcard such as *.etcd.example.com"
    )]
    Host(String),
    #[error("{0} is given twice. Every member and client needs a name of its own")]
    Duplicate(String),
    #[error(
        "there is no CA in {}. Point --dir at the directory that holds ca.key, or start a new CA with 'mainstay certs \
         create'", .0.display()
    )]
    NoAuthority(PathBuf),
    #[error(
        "{} is missing, and the certificates next to it are useless with any other key. Put it back, or use another \
         --dir to start a new CA", .0.display()
    )]
    NoAuthorityKey(PathBuf),
    #[error(
        "{} doesn't hold a CA that 'mainstay certs' created, or its ca.crt and ca.key don't belong together. Keep \
         using the tool that created it, or use another --dir to start a new CA", .0.display()
    )]
    ForeignAuthority(PathBuf),
    #[error("the CA has expired. Run 'mainstay certs renew --ca' first")]
    AuthorityExpired,
    #[error("{} {}. Restore the folder from a copy, or move it elsewhere and add the name again", .0.display(), .1)]
    Unusable(PathBuf, &'static str),
    #[error("{0} already has another kind of certificate. Choose a different name")]
    OtherKind(String),
    #[error(
        "{name} already has a certificate for {old}. To replace those addresses, run 'mainstay certs renew \
         {name}={new}'"
    )]
    OtherHosts { name: String, old: String, new: String },
    #[error(
        "there is no certificate named {0}. 'mainstay certs list' shows the names, and --ca renews the CA"
    )]
    Unknown(String),
    #[error("{0} is a client, and only members have addresses")]
    ClientHosts(String),
}
