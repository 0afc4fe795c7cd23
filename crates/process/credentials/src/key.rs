//! The methods for signing tokens, and their keys. Keys can be in any format that golang-jwt accepts. This is the only
//! file that uses the signature functions of the cryptography library.

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as by, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaEncoding,
    RsaKeyPair, RsaParameters, VerificationAlgorithm,
};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::Error;

/// A signing method.
pub struct Method {
    /// The method's name, as it appears in the `sign-method` option and in a token's header.
    pub name: &'static str,
    /// A description of the keys that the method takes, for error messages.
    pub key: &'static str,
    family: Family,
}

#[derive(Clone, Copy)]
enum Family {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static RsaParameters),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl Family {
    fn verification(self) -> Option<&'static dyn VerificationAlgorithm> {
        match self {
            Family::Hmac(_) => None,
            Family::Rsa(_, algorithm) => Some(algorithm),
            Family::Ecdsa(_, algorithm) => Some(algorithm),
            Family::Ed25519 => Some(&by::ED25519),
        }
    }
}

const SECRET: &str = "any text";
const RSA: &str = "an RSA key of 2048 to 8192 bits in PEM form";
const P256: &str = "a key on the curve P-256 in PEM form";
const P384: &str = "a key on the curve P-384 in PEM form";
const P521: &str = "a key on the curve P-521 in PEM form";
const ED25519: &str = "an Ed25519 key in PEM form";

/// The reason why a token was not signed. The texts are those of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignError {
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    #[error("auth: the key signs no token")]
    Failed,
}

/// All methods of golang-jwt except `none`, which etcd rejects, too.
#[rustfmt::skip]
static METHODS: [Method; 13] = [
    method_of("HS256", SECRET, Family::Hmac(hmac::HMAC_SHA256)),
    method_of("HS384", SECRET, Family::Hmac(hmac::HMAC_SHA384)),
    method_of("HS512", SECRET, Family::Hmac(hmac::HMAC_SHA512)),
    method_of("RS256", RSA, Family::Rsa(&by::RSA_PKCS1_SHA256, &by::RSA_PKCS1_2048_8192_SHA256)),
    method_of("RS384", RSA, Family::Rsa(&by::RSA_PKCS1_SHA384, &by::RSA_PKCS1_2048_8192_SHA384)),
    method_of("RS512", RSA, Family::Rsa(&by::RSA_PKCS1_SHA512, &by::RSA_PKCS1_2048_8192_SHA512)),
    method_of("PS256", RSA, Family::Rsa(&by::RSA_PSS_SHA256, &by::RSA_PSS_2048_8192_SHA256)),
    method_of("PS384", RSA, Family::Rsa(&by::RSA_PSS_SHA384, &by::RSA_PSS_2048_8192_SHA384)),
    method_of("PS512", RSA, Family::Rsa(&by::RSA_PSS_SHA512, &by::RSA_PSS_2048_8192_SHA512)),
    method_of("ES256", P256, Family::Ecdsa(&by::ECDSA_P256_SHA256_FIXED_SIGNING, &by::ECDSA_P256_SHA256_FIXED)),
    method_of("ES384", P384, Family::Ecdsa(&by::ECDSA_P384_SHA384_FIXED_SIGNING, &by::ECDSA_P384_SHA384_FIXED)),
    method_of("ES512", P521, Family::Ecdsa(&by::ECDSA_P521_SHA512_FIXED_SIGNING, &by::ECDSA_P521_SHA512_FIXED)),
    method_of("EdDSA", ED25519, Family::Ed25519),
];

const fn method_of(name: &'static str, key: &'static str, family: Family) -> Method {
    Method { name, key, family }
}

pub fn method(name: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.name == name)
}

/// The content of a key file.
pub struct KeyFile {
    /// For error messages.
    pub path: String,
    pub bytes: Vec<u8>,
}

/// The key for one signing method.
pub enum Key {
    /// A secret that all members share (HMAC).
    Shared(hmac::Key),
    /// A pair of keys. A member that has only the public key verifies tokens, but cannot sign them.
    Pair {
        sign: Option<Sign>,
        check: ParsedPublicKey,
    },
}

type Sign = Box<dyn Fn(&[u8]) -> Result<Vec<u8>, Unspecified> + Send + Sync>;

impl Key {
    /// Decodes the private key, the public key, or both (etcd: server/auth/options.go, Key).
    pub fn read(
        method: &'static Method,
        private: Option<KeyFile>,
        public: Option<KeyFile>,
    ) -> Result<Key, Error> {
        let unusable = |part: &'static str, path: String| Error::Unusable {
            path,
            part,
            method: method.name,
            form: method.key,
        };
        if let Family::Hmac(algorithm) = method.family {
            let secret = private.ok_or(Error::MissingKey)?;
            return Ok(Key::Shared(hmac::Key::new(algorithm, &secret.bytes)));
        }
        let pair = match private {
            Some(file) => match key_pair(method.family, &file.bytes) {
                Some(pair) => Some(pair),
                None => return Err(unusable("private", file.path)),
            },
            None => None,
        };
        let public = match public {
            Some(file) => match public_key(method.family, &file.bytes) {
                Some(public) => Some(public),
                None => return Err(unusable("public", file.path)),
            },
            None => None,
        };
        match (pair, public) {
            (None, None) => Err(Error::MissingKey),
            (None, Some((_, check))) => Ok(Key::Pair { sign: None, check }),
            (Some((own, ..)), Some((given, _))) if own != given => Err(Error::KeyMismatch),
            (Some((_, sign, check)), _) => Ok(Key::Pair {
                sign: Some(sign),
                check,
            }),
        }
    }

    pub fn sign(&self, text: &[u8]) -> Result<Vec<u8>, SignError> {
        match self {
            Key::Shared(key) => Ok(hmac::sign(key, text).as_ref().to_vec()),
            Key::Pair { sign: None, .. } => Err(SignError::VerifyOnly),
            Key::Pair { sign: Some(sign), .. } => sign(text).map_err(|Unspecified| SignError::Failed),
        }
    }

    /// Whether `signature` is a valid signature of `text` under this key.
    pub fn has_signed(&self, text: &[u8], signature: &[u8]) -> bool {
        match self {
            Key::Shared(key) => hmac::verify(key, text, signature).is_ok(),
            Key::Pair { check, .. } => check.verify_sig(text, signature).is_ok(),
        }
    }
}

/// Decodes the first block of a PEM file. Its label is ignored, as in Go.
fn first_block(pem: &[u8]) -> Option<Vec<u8>> {
    let block = Pem::iter_from_buffer(pem).next()?.ok()?;
    Some(block.contents)
}

/// Decodes a private key. Returns the raw public key, a signing function and the verification key.
fn key_pair(family: Family, pem: &[u8]) -> Option<(Vec<u8>, Sign, ParsedPublicKey)> {
    let der = first_block(pem)?;
    let (public, sign): (Vec<u8>, Sign) = match family {
        Family::Hmac(_) => return None,
        Family::Rsa(encoding, _) => {
            let pair = RsaKeyPair::from_pkcs8(&der).or_else(|_| RsaKeyPair::from_der(&der));
            let pair = pair.ok()?;
            let public = pair.public_key().as_ref().to_vec();
            let sign = move |text: &[u8]| {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(encoding, &SystemRandom::new(), text, &mut signature)?;
                Ok(signature)
            };
            (public, Box::new(sign))
        }
        Family::Ecdsa(algorithm, _) => {
            let pair = EcdsaKeyPair::from_private_key_der(algorithm, &der).ok()?;
            let public = pair.public_key().as_ref().to_vec();
            let sign = move |text: &[u8]| Ok(pair.sign(&SystemRandom::new(), text)?.as_ref().to_vec());
            (public, Box::new(sign))
        }
        Family::Ed25519 => {
            // Go and OpenSSL write Ed25519 private keys without the public key, so we use the parser that doesn't
            // check the two against each other.
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).ok()?;
            let public = pair.public_key().as_ref().to_vec();
            let sign = move |text: &[u8]| Ok(pair.try_sign(text)?.as_ref().to_vec());
            (public, Box::new(sign))
        }
    };
    let check = ParsedPublicKey::new(family.verification()?, &public).ok()?;
    Some((public, sign, check))
}

/// Decodes a public key, which may be inside a certificate. Returns the raw key and the verification key.
fn public_key(family: Family, pem: &[u8]) -> Option<(Vec<u8>, ParsedPublicKey)> {
    let der = first_block(pem)?;
    let info = match SubjectPublicKeyInfo::from_der(&der) {
        Ok((_, info)) => Some(info),
        Err(_) => X509Certificate::from_der(&der)
            .ok()
            .map(|(_, certificate)| certificate.tbs_certificate.subject_pki),
    };
    let algorithm = family.verification()?;
    let (bare, check) = match &info {
        // The encoding includes the type of the key, so the library rejects a key of another type.
        Some(info) => (
            info.subject_public_key.data.to_vec(),
            ParsedPublicKey::new(algorithm, info.raw),
        ),
        // The key isn't a `SubjectPublicKeyInfo`, so try it as PKCS #1, an encoding that only exists for RSA keys.
        None => (der.clone(), ParsedPublicKey::new(algorithm, &der)),
    };
    if let Family::Rsa(_, parameters) = family {
        let bits = RsaParameters::public_modulus_len(&bare).ok()?;
        if !(parameters.min_modulus_len()..=parameters.max_modulus_len()).contains(&bits) {
            return None;
        }
    }
    Some((bare, check.ok()?))
}
