//! Creates the chart's CAs, certificates and root password inside the cluster, so that rendering the chart needn't.
//!
//! A CA or a password that exists is never changed. A certificate is issued again when it is due.

use std::io::{Read, Write};
use std::time::UNIX_EPOCH;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use certs::Pair;
use serde::Deserialize;
use serde_json::{Value, json};

use super::kubernetes::Object;

/// The Secrets that the release needs, as the chart describes them in JSON.
#[derive(Deserialize)]
pub struct Wanted {
    /// The labels and annotations of new Secrets.
    metadata: Value,
    /// The name of the Secret with root's password, and the key in it.
    password: Option<(String, String)>,
    certificates: Vec<Certificate>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Certificate {
    /// The name of the CA's Secret.
    authority: String,
    secret: String,
    common_name: String,
    hosts: Vec<String>,
}

impl Wanted {
    /// Brings the Secrets up to date. Only `may_create` allows a new CA or password, which clients would have to learn.
    pub fn provide(&self, may_create: bool) -> Result<(), String> {
        if may_create
            && let Some((name, key)) = &self.password
            && secret(name).get()?.is_none()
        {
            let password = random_password()?;
            self.create(
                name,
                json!({"immutable": true, "data": {key: BASE64.encode(password)}}),
            )?;
        }
        for certificate in &self.certificates {
            self.provide_certificate(certificate, may_create)?;
        }
        Ok(())
    }

    fn provide_certificate(&self, wanted: &Certificate, may_create: bool) -> Result<(), String> {
        let Certificate {
            authority: ca_name,
            secret: name,
            common_name,
            hosts,
        } = wanted;
        let now = UNIX_EPOCH
            .elapsed()
            .map_or(0, |time| time.as_secs().cast_signed());
        let failed = |error: certs::Error| format!("cannot issue {name} from the CA in {ca_name}: {error}");
        let old = secret(name).get()?;
        let authority = match secret(ca_name).get()? {
            Some(found) => pair_of(&found),
            None if old.is_some() || !may_create => {
                return Err(format!(
                    "the Secret {ca_name} with the CA is missing. Restore it. To get a new CA instead, which no client \
                     trusts, delete the Secret {name} and the release's Jobs, and upgrade the release with --no-hooks"
                ));
            }
            None => {
                let new = Pair::authority(ca_name, now).map_err(failed)?;
                self.create(
                    ca_name,
                    json!({"type": "kubernetes.io/tls", "data": data_of(&new)}),
                )?;
                new
            }
        };
        if old
            .as_ref()
            .is_some_and(|old| pair_of(old).is_current(common_name, hosts, now))
        {
            return Ok(());
        }
        let mut data = data_of(&authority.issue(common_name, hosts, now).map_err(failed)?);
        data["ca.crt"] = BASE64.encode(authority.certificate).into();
        if old.is_none() {
            return self.create(name, json!({"type": "kubernetes.io/tls", "data": data}));
        }
        secret(name).update(&data)?;
        let _ = writeln!(std::io::stdout(), "Renewed the certificate in {name}.");
        Ok(())
    }

    fn create(&self, name: &str, mut object: Value) -> Result<(), String> {
        let Wanted { metadata, .. } = self;
        object["apiVersion"] = "v1".into();
        object["kind"] = "Secret".into();
        object["metadata"] =
            json!({"name": name, "labels": metadata["labels"], "annotations": metadata["annotations"]});
        secret(name).create(&object)?;
        let _ = writeln!(std::io::stdout(), "Created the Secret {name}.");
        Ok(())
    }
}

fn random_password() -> Result<String, String> {
    let mut random = [0; size_of::<u128>()];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut random));
    read.map_err(|error| format!("/dev/urandom: {error}"))?;
    Ok(format!("{:032x}", u128::from_le_bytes(random)))
}

fn secret(name: &str) -> Object<'_> {
    let resource = "secrets";
    Object { resource, name }
}

fn pair_of(secret: &Value) -> Pair {
    let text = |key: &str| {
        let bytes = BASE64.decode(secret["data"][key].as_str().unwrap_or_default());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    };
    Pair {
        certificate: text("tls.crt"),
        key: text("tls.key"),
    }
}

fn data_of(pair: &Pair) -> Value {
    json!({"tls.crt": BASE64.encode(&pair.certificate), "tls.key": BASE64.encode(&pair.key)})
}
