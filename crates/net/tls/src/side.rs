//! Caches the rustls configuration for one side (client or server), and rebuilds it when its files change.

use std::sync::{Arc, Mutex};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;

use crate::error::Error;
use crate::info::Info;
use crate::reload::{ReloadObserver, TlsFiles};

/// A function that builds a rustls client or server configuration from the settings, the ALPN protocols and the loaded
/// files.
pub(crate) type Make<C> = fn(&Info, &[Vec<u8>], &Arc<CryptoProvider>, &TlsFiles) -> Result<Arc<C>, Error>;

/// A TLS configuration that follows changes to its files. Use it as [`ClientSide`](crate::ClientSide) or
/// [`ServerSide`](crate::ServerSide).
#[derive(Debug)]
pub struct Side<C> {
    info: Info,
    alpn: Vec<Vec<u8>>,
    provider: Arc<CryptoProvider>,
    make: Make<C>,
    current: Mutex<(TlsFiles, Arc<C>)>,
    observer: Option<Arc<dyn ReloadObserver>>,
}

impl<C> Side<C> {
    pub(crate) fn with(
        info: &Info,
        alpn: &[&str],
        provider: Arc<CryptoProvider>,
        files: TlsFiles,
        make: Make<C>,
    ) -> Result<Side<C>, Error> {
        let alpn: Vec<Vec<u8>> = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        let config = make(info, &alpn, &provider, &files)?;
        Ok(Side {
            info: info.clone(),
            alpn,
            provider,
            make,
            current: Mutex::new((files, config)),
            observer: None,
        })
    }

    /// Sets an observer for reload errors. If the revocation list is already missing, that is reported straight away.
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn ReloadObserver>) -> Side<C> {
        self.observer = Some(observer);
        self.config();
        self
    }

    /// The settings.
    pub fn info(&self) -> &Info {
        &self.info
    }

    /// Whether the current revocation list names one of the certificates that the other side has presented.
    pub fn is_revoked(&self, shown: &[CertificateDer<'_>]) -> bool {
        self.config();
        let list = mutex::lock(&self.current).0.revocations();
        let shown: Vec<_> = shown.iter().collect();
        matches!(list, Some(Ok(revoked)) if revoked.find(&shown).is_some())
    }

    /// Returns the rustls configuration, after reloading any files that have changed. If the new files are unusable,
    /// returns the last configuration that worked.
    pub fn config(&self) -> Arc<C> {
        let mut current = mutex::lock(&self.current);
        let (files, config) = &mut *current;
        if files.reload(&self.provider, self.observer.as_deref())
            && let Ok(reloaded) = (self.make)(&self.info, &self.alpn, &self.provider, files)
        {
            *config = reloaded;
        }
        config.clone()
    }

    /// Builds a configuration from the current files and other settings. If that fails, returns the usual one.
    pub(crate) fn config_with(&self, info: &Info) -> Arc<C> {
        let usual = self.config();
        let files = &mutex::lock(&self.current).0;
        (self.make)(info, &self.alpn, &self.provider, files).unwrap_or(usual)
    }
}
