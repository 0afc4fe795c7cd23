//! Reloads certificates, keys, CAs and revocation lists when their files change, so they can be rotated without a
//! restart. Changes are detected by comparing file metadata whenever a configuration is requested, so no timer is
//! needed. If the new files are unusable, for example in the middle of an update, the previous value stays in use.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;

use crate::error::Error;
use crate::files::{self, Stamp};
use crate::info::Info;
use crate::revocation_list::{Revocations, RevokedSerials};
use crate::verify::Authorities;

/// A function that loads a value from its files. The flag is true for a reload and false for the initial load.
type Read<T> = fn(&[String], &CryptoProvider, bool) -> Result<T, Error>;

/// A value, and the files that it was read from.
#[derive(Debug)]
pub(crate) struct FileBacked<T> {
    files: Vec<String>,
    read: Read<T>,
    value: T,
    /// The files' metadata at the last attempt to read them. `None` forces another attempt.
    stamps: Option<Vec<Option<Stamp>>>,
    /// The last error, so that it is reported only once.
    failure: Option<Error>,
}

impl<T> FileBacked<T> {
    fn new(files: &[&str], read: Read<T>, provider: &CryptoProvider) -> Result<FileBacked<T>, Error> {
        let files: Vec<String> = files.iter().map(|file| (*file).to_owned()).collect();
        // Take the metadata first, so that a file that changes while we read it is reloaded next time.
        let stamps = stamps(&files);
        Ok(FileBacked {
            value: read(&files, provider, false)?,
            files,
            read,
            stamps: Some(stamps),
            failure: None,
        })
    }

    pub(crate) fn value(&self) -> &T {
        &self.value
    }

    /// Reads the files again if they have changed, and returns whether there is a new value. If the files are unusable,
    /// the error is returned only once, until they change again.
    fn reload(&mut self, provider: &CryptoProvider) -> Result<bool, Error> {
        let stamps = stamps(&self.files);
        if self.stamps.as_ref() == Some(&stamps) {
            return Ok(false);
        }
        match (self.read)(&self.files, provider, true) {
            Ok(value) => {
                self.value = value;
                self.stamps = Some(stamps);
                self.failure = None;
                Ok(true)
            }
            Err(error) => {
                // If the content is invalid, remember the files' metadata, so that we don't read them again until they
                // change. After an I/O error we retry next time, because the error may be temporary, such as running
                // out of file descriptors.
                let is_content = matches!(error, Error::Content(_));
                self.stamps = is_content.then_some(stamps);
                if !is_content && self.failure.as_ref() == Some(&error) {
                    return Ok(false);
                }
                self.failure = Some(error.clone());
                Err(error)
            }
        }
    }
}

fn stamps(files: &[String]) -> Vec<Option<Stamp>> {
    files.iter().map(|file| Stamp::of(Path::new(file))).collect()
}

/// Identifies which of the TLS files a reload error is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// This side's certificate and key.
    Pair,
    /// The trusted authorities.
    Authorities,
    /// The revocation list.
    Revocations,
}

/// Receives the errors of files that cannot be used while the program runs. The values that were read before stay in
/// use.
pub trait ReloadObserver: std::fmt::Debug + Send + Sync {
    /// Reports that `part` couldn't be reloaded. The same error is not reported again until something changes.
    fn cannot_use(&self, part: Part, error: &Error);
}

/// The certificate, key, CAs and revocation list that a TLS client or server has loaded.
#[derive(Debug)]
pub(crate) struct TlsFiles {
    pub(crate) pair: Option<FileBacked<Arc<CertifiedKey>>>,
    pub(crate) authorities: Option<FileBacked<Arc<Authorities>>>,
    pub(crate) revocations: Option<FileBacked<Revocations>>,
}

impl TlsFiles {
    pub(crate) fn revocations(&self) -> Option<Revocations> {
        self.revocations.as_ref().map(|list| list.value().clone())
    }

    /// Loads the certificate and key files named in `pair`, if any. If `verified` is set, we verify the other side's
    /// certificate, so this also loads the CAs and the revocation list.
    ///
    /// An unreadable revocation list doesn't make this fail. Instead, every certificate is rejected until the list can
    /// be read.
    pub(crate) fn new(
        pair: (&str, &str),
        verified: bool,
        info: &Info,
        provider: &CryptoProvider,
    ) -> Result<TlsFiles, Error> {
        let read_pair: Read<_> = |files, provider, _| match files {
            [cert, key] => files::certified_key(cert, key, provider),
            _ => Err(Error::Settings("a certificate and a key are two files".into())),
        };
        let read_authorities: Read<_> = |files, _, again| {
            let file = files.first().map_or("", String::as_str);
            Authorities::load(file, again).map(Arc::new)
        };
        let read_revocations: Read<Revocations> = |files, _, _| {
            let file = files.first().map_or("", String::as_str);
            Ok(Ok(Arc::new(RevokedSerials::read(file)?)))
        };
        let ca_files: &[&str] = match info.trusted_ca_file.as_str() {
            // Without a CA file, use the system's root CAs, which are never reloaded.
            "" => &[],
            file => &[file],
        };
        let pair = match pair {
            ("", _) => None,
            (cert, key) => Some(FileBacked::new(&[cert, key], read_pair, provider)?),
        };
        let authorities = match verified {
            true => Some(FileBacked::new(ca_files, read_authorities, provider)?),
            false => None,
        };
        let revocations = (verified && !info.crl_file.is_empty()).then(|| {
            let files = vec![info.crl_file.clone()];
            let list = FileBacked::new(&[&info.crl_file], read_revocations, provider);
            list.unwrap_or_else(|error| FileBacked {
                files,
                read: read_revocations,
                value: Err(error),
                stamps: None,
                failure: None,
            })
        });
        Ok(TlsFiles {
            pair,
            authorities,
            revocations,
        })
    }

    /// Reads changed files again. Returns whether there is a new value.
    pub(crate) fn reload(
        &mut self,
        provider: &CryptoProvider,
        observer: Option<&dyn ReloadObserver>,
    ) -> bool {
        let report = |part, reloaded: Result<bool, Error>| {
            reloaded.unwrap_or_else(|error| {
                if let Some(observer) = observer {
                    observer.cannot_use(part, &error);
                }
                false
            })
        };
        let mut changed = false;
        if let Some(pair) = &mut self.pair {
            changed |= report(Part::Pair, pair.reload(provider));
        }
        if let Some(authorities) = &mut self.authorities {
            changed |= report(Part::Authorities, authorities.reload(provider));
        }
        if let Some(revocations) = &mut self.revocations {
            changed |= report(Part::Revocations, revocations.reload(provider));
        }
        changed
    }
}
