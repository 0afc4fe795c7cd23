//! The directory of a CA, and the operations on it. Each operation checks everything before it writes anything, and can
//! simply be repeated if it was interrupted.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rcgen::KeyPair;

use crate::error::Error;
use crate::files::{self, Content};
use crate::request::{Kind, Request};
use crate::x509::{self, Certificate, DAY_SECONDS};

/// The lifetime of a new CA, unless its first certificates are to last even longer.
const AUTHORITY_DAYS: u16 = 3650;

/// How early a certificate is marked as expiring. `doctor` begins its reminders at the same time.
const EXPIRING_DAYS: i64 = 30;

const PEM_END: &str = "-----END CERTIFICATE-----";

/// A directory that holds a CA, or is going to.
pub struct Directory {
    path: PathBuf,
    now: i64,
}

/// What [`Directory::renew`] should do.
#[derive(Debug, Default)]
pub struct Renewal {
    /// The members and clients to renew, or all if this is empty. Hosts, if there are any, replace a member's old ones.
    pub names: Vec<(String, Vec<String>)>,
    /// The new lifetime. By default, each certificate gets the lifetime that it had before.
    pub days: Option<u16>,
    /// Whether to renew the CA's certificate too.
    pub authority: bool,
}

/// A certificate in the directory.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The name of its folder, or `ca`.
    pub name: String,
    /// What it is for.
    pub kind: Kind,
    /// Its file.
    pub certificate: PathBuf,
    /// The file in which its private key belongs.
    pub key: PathBuf,
    /// Its common name, which may be empty.
    pub common_name: String,
    /// The host names and IP addresses that it covers.
    pub hosts: Vec<String>,
    /// Its serial number in hexadecimal.
    pub serial: String,
    /// When it expires, in seconds since 1970. `None` if it is damaged.
    pub expiry: Option<i64>,
    /// The most serious thing that is wrong with it.
    pub problem: Option<Problem>,
    /// What the operation did to it.
    pub change: Change,
}

/// What an operation did to a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing.
    Kept,
    /// It is new.
    Created,
    /// It has new dates, and the same key.
    Renewed,
}

/// Something about a certificate that needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The file holds no certificate.
    Damaged,
    /// The CA in this directory didn't sign it.
    OtherAuthority,
    /// The key file is damaged, or belongs to another certificate.
    WrongKey,
    /// It has expired.
    Expired,
    /// It expires within 30 days.
    Expiring,
    /// Every user of the machine may read its key.
    ExposedKey,
    /// Its key isn't in the directory. That is fine if the key was moved to where it is used.
    NoKey,
}

impl Directory {
    /// Refers to a directory without touching it. `now` is the time in seconds since 1970.
    ///
    /// # Errors
    /// If the path can't be made absolute.
    pub fn new(path: &Path, now: i64) -> Result<Directory, Error> {
        let path = std::path::absolute(path).map_err(files::at(path))?;
        Ok(Directory { path, now })
    }

    /// The absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Describes the CA, the members and the clients, in that order. This works without any private key.
    ///
    /// # Errors
    /// If there is no CA of ours, or a certificate can't be read.
    pub fn list(&self) -> Result<Vec<Entry>, Error> {
        let (_, authority) = self
            .authority_certificate(None)?
            .ok_or_else(|| self.no_authority())?;
        let mut entries = vec![self.describe(
            "ca",
            &self.authority_file(),
            Some(&authority),
            &authority.public_key,
        )];
        for (name, file) in self.holders()? {
            let cert = read_certificate(&file)?;
            entries.push(self.describe(&name, &file, cert.as_ref(), &authority.public_key));
        }
        entries.sort_by_key(|entry| entry.kind);
        Ok(entries)
    }

    /// Like [`Directory::add`], but first creates a CA if the directory has neither a CA nor any certificates.
    ///
    /// # Errors
    /// As for `add`.
    pub fn create(&self, requests: &[Request], days: u16) -> Result<Vec<Entry>, Error> {
        check_distinct(requests)?;
        let key_file = self.authority_file().with_extension("key");
        if files::read(&key_file)?.is_none() && !self.has_certificates()? {
            files::create_directory(&self.path)?;
            files::create(
                &key_file,
                &x509::generate_key()?.serialize_pem(),
                Content::AuthorityKey,
            )?;
        }
        self.add(requests, days)
    }

    /// Issues the requested certificates that don't exist yet, for `days` days, and keeps the others. Returns the CA
    /// and the requested certificates.
    ///
    /// # Errors
    /// If there is no usable CA, a request contradicts an existing certificate, or a file can't be written.
    pub fn add(&self, requests: &[Request], days: u16) -> Result<Vec<Entry>, Error> {
        check_distinct(requests)?;
        let key = self.authority_key()?;
        let existing = self.unexpired_authority(&key)?;
        let holders = self.holders()?;
        let mut changes = Vec::new();
        let mut missing = Vec::new();
        for request in requests {
            let file = self.path.join(&request.name).join(request.kind.file_name());
            if let Some((name, file)) = holders.iter().find(|(name, _)| *name == request.name) {
                check_same(request, &self.verified(name, file, &key)?)?;
                changes.push((request.name.as_str(), Change::Kept));
                continue;
            }
            // An interrupted run, or the loss of a certificate, leaves a key behind.
            let key_file = file.with_extension("key");
            let unusable = || Error::Unusable(key_file.clone(), "is not a key that 'mainstay certs' created");
            let old_key = files::read(&key_file)?.map(|pem| x509::parse_key(&pem).ok_or_else(unusable));
            missing.push((request, file, old_key.transpose()?));
            changes.push((request.name.as_str(), Change::Created));
        }

        changes.push((
            "ca",
            if existing.is_some() {
                Change::Kept
            } else {
                Change::Created
            },
        ));
        let authority = match existing {
            Some(pem) => pem,
            None => self.write_authority(&key, days.max(AUTHORITY_DAYS))?,
        };
        for (request, file, old_key) in missing {
            files::create_directory(&self.path.join(&request.name))?;
            let own_key = match old_key {
                Some(own_key) => own_key,
                None => {
                    let own_key = x509::generate_key()?;
                    files::create(
                        &file.with_extension("key"),
                        &own_key.serialize_pem(),
                        Content::Key,
                    )?;
                    own_key
                }
            };
            let pem = x509::sign(&key, request, own_key.public_key_raw(), self.now, days)?;
            files::create(&file, &pem, Content::Certificate)?;
        }
        self.finish(&key, &authority, &changes)
    }

    /// Issues certificates again for the keys that they already have. Returns the CA and the renewed certificates.
    ///
    /// # Errors
    /// If there is no usable CA, one of the certificates is unknown or unusable, or a file can't be written.
    pub fn renew(&self, renewal: &Renewal) -> Result<Vec<Entry>, Error> {
        let key = self.authority_key()?;
        let old_authority = self.authority_certificate(Some(&key))?;
        let kept = match renewal.authority {
            true => None,
            false => self.unexpired_authority(&key)?,
        };
        let holders = self.holders()?;
        let is_known = |wanted: &str| holders.iter().any(|(name, _)| name == wanted);
        if let Some((name, _)) = renewal.names.iter().find(|(name, _)| !is_known(name)) {
            return Err(Error::Unknown(name.clone()));
        }
        let mut planned = Vec::new();
        for (name, file) in &holders {
            let new_hosts = match renewal.names.iter().find(|(wanted, _)| wanted == name) {
                Some((_, hosts)) => hosts.as_slice(),
                None if renewal.names.is_empty() => &[],
                None => continue,
            };
            // Everything comes from the signed certificate, so renaming a file or folder can't gain any rights.
            let old = self.verified(name, file, &key)?;
            let request = match (old.kind, new_hosts) {
                (Kind::Member, []) => Request::member(name, &old.hosts)?,
                (Kind::Member, hosts) => Request::member(name, hosts)?,
                (Kind::Client, []) => Request::client(&old.common_name)?,
                (_, []) => Request::anonymous_client(name)?,
                _ => return Err(Error::ClientHosts(name.clone())),
            };
            let days = renewal.days.unwrap_or(old.lifetime_days);
            planned.push((
                name.as_str(),
                file,
                x509::sign(&key, &request, &old.public_key, self.now, days)?,
            ));
        }

        let mut changes = vec![(
            "ca",
            if kept.is_some() {
                Change::Kept
            } else {
                Change::Renewed
            },
        )];
        let authority = match kept {
            Some(pem) => pem,
            None => {
                let days = old_authority.map_or(AUTHORITY_DAYS, |(_, cert)| cert.lifetime_days);
                self.write_authority(&key, days.max(renewal.days.unwrap_or(0)))?
            }
        };
        for (name, file, pem) in planned {
            files::replace(file, &pem)?;
            changes.push((name, Change::Renewed));
        }
        self.finish(&key, &authority, &changes)
    }

    /// Brings every folder's copy of the CA certificate up to date, and describes the certificates in `changes`.
    fn finish(
        &self,
        key: &KeyPair,
        authority: &str,
        changes: &[(&str, Change)],
    ) -> Result<Vec<Entry>, Error> {
        for (_, file) in self.holders()? {
            update_bundle(&file.with_file_name(Kind::Authority.file_name()), key, authority)?;
        }
        let changed = |entry: Entry| {
            let &(_, change) = changes.iter().find(|(name, _)| *name == entry.name)?;
            Some(Entry { change, ..entry })
        };
        Ok(self.list()?.into_iter().filter_map(changed).collect())
    }

    fn authority_file(&self) -> PathBuf {
        self.path.join(Kind::Authority.file_name())
    }

    fn no_authority(&self) -> Error {
        Error::NoAuthority(self.path.clone())
    }

    fn has_certificates(&self) -> Result<bool, Error> {
        Ok(files::read(&self.authority_file())?.is_some() || !self.holders()?.is_empty())
    }

    fn authority_key(&self) -> Result<KeyPair, Error> {
        let file = self.authority_file().with_extension("key");
        match files::read(&file)? {
            Some(pem) => x509::parse_key(&pem).ok_or_else(|| Error::ForeignAuthority(self.path.clone())),
            None if self.has_certificates()? => Err(Error::NoAuthorityKey(file)),
            None => Err(self.no_authority()),
        }
    }

    /// Finds our certificate in `ca.crt`, to which the user may have added others, and returns it in PEM and parsed.
    /// Returns `None` if the file is missing.
    fn authority_certificate(&self, key: Option<&KeyPair>) -> Result<Option<(String, Certificate)>, Error> {
        let Some(bundle) = files::read(&self.authority_file())? else {
            return Ok(None);
        };
        let ours = bundle.split_inclusive(PEM_END).find_map(|block| {
            let cert = Certificate::parse(block)?;
            let is_ours = cert.common_name == x509::authority_name(&cert.public_key)
                && key.is_none_or(|key| key.public_key_raw() == cert.public_key);
            is_ours.then(|| (format!("{}\n", block.trim()), cert))
        });
        ours.map(Some)
            .ok_or_else(|| Error::ForeignAuthority(self.path.clone()))
    }

    /// The CA's certificate in PEM, or `None` if its file is missing.
    fn unexpired_authority(&self, key: &KeyPair) -> Result<Option<String>, Error> {
        match self.authority_certificate(Some(key))? {
            Some((_, cert)) if cert.expiry < self.now => Err(Error::AuthorityExpired),
            found => Ok(found.map(|(pem, _)| pem)),
        }
    }

    fn write_authority(&self, key: &KeyPair, days: u16) -> Result<String, Error> {
        let pem = x509::sign_authority(key, self.now, days)?;
        update_bundle(&self.authority_file(), key, &pem)?;
        Ok(pem)
    }

    /// The names and certificate files of all members and clients, sorted by name.
    fn holders(&self) -> Result<Vec<(String, PathBuf)>, Error> {
        let folders = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            folders => folders.map_err(files::at(&self.path))?,
        };
        let mut found = Vec::new();
        for folder in folders {
            let folder = folder.map_err(files::at(&self.path))?;
            for kind in [Kind::Member, Kind::Client] {
                let file = folder.path().join(kind.file_name());
                match fs::metadata(&file) {
                    Ok(_) => found.push((folder.file_name().to_string_lossy().into_owned(), file)),
                    Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                    // The root of a volume has this folder, and only root may look inside.
                    Err(_) if folder.file_name() == "lost+found" => {}
                    // Skipping a folder silently would let its certificate expire.
                    Err(error) => return Err(files::at(&file)(error)),
                }
            }
        }
        found.sort();
        Ok(found)
    }

    /// Reads a member or client certificate, and makes sure that we signed it. Otherwise anyone who can write to a
    /// client's folder could have the next renewal sign a forged certificate.
    fn verified(&self, name: &str, file: &Path, key: &KeyPair) -> Result<Certificate, Error> {
        let unusable = |reason| Error::Unusable(file.to_owned(), reason);
        let cert = read_certificate(file)?.filter(|cert| cert.kind != Kind::Authority);
        let cert = cert.ok_or_else(|| unusable("is not a member or client certificate"))?;
        match self
            .describe(name, file, Some(&cert), key.public_key_raw())
            .problem
        {
            Some(Problem::OtherAuthority) => Err(unusable("was not issued by this CA")),
            Some(Problem::WrongKey) => Err(unusable("doesn't match the key next to it")),
            _ => Ok(cert),
        }
    }

    fn describe(&self, name: &str, file: &Path, cert: Option<&Certificate>, authority: &[u8]) -> Entry {
        let key = file.with_extension("key");
        let is_other_key = |cert: &Certificate| {
            // A key that we aren't allowed to read is none of our business.
            let pem = files::read(&key).ok().flatten();
            pem.is_some_and(|pem| {
                x509::parse_key(&pem).is_none_or(|key| key.public_key_raw() != cert.public_key)
            })
        };
        let problem = match (cert, fs::metadata(&key)) {
            (None, _) => Some(Problem::Damaged),
            (Some(cert), _) if !cert.is_signed_by(authority) => Some(Problem::OtherAuthority),
            (Some(cert), _) if is_other_key(cert) => Some(Problem::WrongKey),
            (Some(cert), _) if cert.expiry < self.now => Some(Problem::Expired),
            (Some(cert), _) if cert.expiry < self.now + EXPIRING_DAYS * DAY_SECONDS => {
                Some(Problem::Expiring)
            }
            (_, Ok(metadata)) => (metadata.mode() & 0o004 != 0).then_some(Problem::ExposedKey),
            (_, Err(_)) => Some(Problem::NoKey),
        };
        let kind_by_file = match file.ends_with(Kind::Member.file_name()) {
            true => Kind::Member,
            false => Kind::Client,
        };
        Entry {
            name: name.to_owned(),
            kind: cert.map_or(kind_by_file, |cert| cert.kind),
            certificate: file.to_owned(),
            key,
            common_name: cert.map(|cert| cert.common_name.clone()).unwrap_or_default(),
            hosts: cert.map(|cert| cert.hosts.clone()).unwrap_or_default(),
            serial: cert.map(|cert| cert.serial.clone()).unwrap_or_default(),
            expiry: cert.map(|cert| cert.expiry),
            problem,
            change: Change::Kept,
        }
    }
}

fn read_certificate(file: &Path) -> Result<Option<Certificate>, Error> {
    Ok(files::read(file)?.and_then(|pem| Certificate::parse(&pem)))
}

fn check_distinct(requests: &[Request]) -> Result<(), Error> {
    for (at, request) in requests.iter().enumerate() {
        if requests[..at].iter().any(|earlier| earlier.name == request.name) {
            return Err(Error::Duplicate(request.name.clone()));
        }
    }
    Ok(())
}

/// Checks that an existing certificate is the one that was requested.
fn check_same(request: &Request, cert: &Certificate) -> Result<(), Error> {
    let name = request.name.clone();
    if cert.kind != request.kind || cert.common_name != request.common_name().unwrap_or_default() {
        return Err(Error::OtherKind(name));
    }
    if cert.hosts.len() != request.hosts.len() || !request.hosts.iter().all(|host| cert.hosts.contains(host))
    {
        let old = cert.hosts.join(",");
        let new = request.hosts.join(",");
        return Err(Error::OtherHosts { name, old, new });
    }
    Ok(())
}

/// Writes the CA's certificate to a file, in place of its earlier version. Other CAs in the file stay as they are.
fn update_bundle(file: &Path, key: &KeyPair, pem: &str) -> Result<(), Error> {
    let Some(old) = files::read(file)? else {
        return files::create(file, pem, Content::Certificate);
    };
    let update = |block: &str| match Certificate::parse(block) {
        Some(cert) if cert.public_key == key.public_key_raw() => {
            let blank = &block[..block.len() - block.trim_start().len()];
            format!("{blank}{}", pem.trim_end())
        }
        _ => block.to_owned(),
    };
    let new: String = old.split_inclusive(PEM_END).map(update).collect();
    match new == old {
        true => Ok(()),
        false => files::replace(file, &new),
    }
}
