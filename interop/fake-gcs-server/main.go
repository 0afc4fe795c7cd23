// Command fake-gcs-server runs the emulator of Google Cloud Storage for the backup tests, with one bucket called
// "backups". It writes a service account's key to the file in its argument, prints its URL, and serves until its
// standard input ends.
//
// We can't use the emulator's own command, because it refuses the uploads of Google's XML API, which Mainstay speaks.
package main

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"

	"github.com/fsouza/fake-gcs-server/fakestorage"
)

func main() {
	key := must(rsa.GenerateKey(rand.Reader, 2048))
	if err := os.WriteFile(os.Args[1], serviceAccount(key), 0o600); err != nil {
		log.Fatal(err)
	}
	emulator := must(fakestorage.NewServerWithOptions(fakestorage.Options{NoListener: true, PublicHost: "127.0.0.1"}))
	emulator.CreateBucketWithOpts(fakestorage.CreateBucketOpts{Name: "backups"})

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The emulator ignores credentials.
		if !isSigned(r, &key.PublicKey) {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		// It only accepts a plain PUT if the URL looks signed, and omits the ETag with which Google responds.
		if r.Method == http.MethodPut && r.URL.RawQuery == "" {
			r.URL.RawQuery = "X-Goog-Algorithm=none"
			w.Header().Set("ETag", `"unused"`)
		}
		emulator.HTTPHandler().ServeHTTP(w, r)
	}))
	fmt.Println(server.URL)
	must(io.Copy(io.Discard, os.Stdin))
}

// serviceAccount returns a file for GOOGLE_APPLICATION_CREDENTIALS.
func serviceAccount(key *rsa.PrivateKey) []byte {
	block := pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))}
	return must(json.Marshal(map[string]string{
		"type":           "service_account",
		"client_email":   "backups@example.com",
		"private_key_id": "1",
		"private_key":    string(pem.EncodeToMemory(&block)),
	}))
}

// isSigned reports whether the request's bearer token is a JWT with this key's signature.
func isSigned(r *http.Request, key *rsa.PublicKey) bool {
	token, isBearer := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
	parts := strings.Split(token, ".")
	if !isBearer || len(parts) != 3 {
		return false
	}
	digest := sha256.Sum256([]byte(parts[0] + "." + parts[1]))
	signature, err := base64.RawURLEncoding.DecodeString(parts[2])
	return err == nil && rsa.VerifyPKCS1v15(key, crypto.SHA256, digest[:], signature) == nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
