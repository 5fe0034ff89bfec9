package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

const (
	namespace      = "clients"
	configMapsPath = "/api/v1/namespaces/" + namespace + "/configmaps"
	requestTimeout = 10 * time.Second
)

type apiClient struct{ http *http.Client }

// loadAPIClient takes the credentials of a kubeconfig as the tests write it: with one cluster and one user.
func loadAPIClient(kubeconfig string) (apiClient, error) {
	text, err := os.ReadFile(kubeconfig)
	if err != nil {
		return apiClient{}, err
	}
	// A missing or damaged field is noticed below.
	decodeField := func(name string) []byte {
		_, rest, _ := strings.Cut(string(text), name+": ")
		line, _, _ := strings.Cut(rest, "\n")
		data, _ := base64.StdEncoding.DecodeString(line)
		return data
	}
	roots := x509.NewCertPool()
	certificate, err := tls.X509KeyPair(decodeField("client-certificate-data"), decodeField("client-key-data"))
	if err != nil || !roots.AppendCertsFromPEM(decodeField("certificate-authority-data")) {
		return apiClient{}, fmt.Errorf("%s lacks a client's certificate, its key or the cluster's CA", kubeconfig)
	}
	config := &tls.Config{ServerName: "kubernetes", RootCAs: roots, Certificates: []tls.Certificate{certificate}}
	// This transport uses no proxy. It speaks HTTP/1.1, so it closes a connection after a timeout, and never repeats a
	// write that it has sent.
	return apiClient{&http.Client{
		Transport:     &http.Transport{TLSClientConfig: config, TLSHandshakeTimeout: requestTimeout},
		Timeout:       requestTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}, nil
}

// object has the fields that matter of a ConfigMap, a Namespace and a Status.
type object struct {
	Metadata struct {
		Name            string `json:"name"`
		ResourceVersion string `json:"resourceVersion,omitempty"`
	} `json:"metadata"`
	Data    map[string]string `json:"data,omitempty"`
	Message string            `json:"message,omitempty"`
	Details struct {
		Name string `json:"name"`
	} `json:"details,omitzero"`
}

// send returns the status code and the answer. The code is 0 if there is no whole answer.
func (a apiClient) send(method, server, path string, content object) (code int, answer object) {
	var body []byte
	if method != http.MethodGet {
		// An object has only strings, which can always be encoded.
		body, _ = json.Marshal(content)
	}
	request, err := http.NewRequest(method, "https://"+server+path, bytes.NewReader(body))
	if err != nil {
		return 0, object{Message: err.Error()}
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := a.http.Do(request)
	if err != nil {
		return 0, object{Message: err.Error()}
	}
	defer response.Body.Close()
	if body, err = io.ReadAll(io.LimitReader(response.Body, 1<<20)); err == nil {
		err = json.Unmarshal(body, &answer)
	}
	if err != nil {
		return 0, object{Message: fmt.Sprintf("%s: %v", response.Status, err)}
	}
	return response.StatusCode, answer
}

// perform sends the request of an operation, and returns the operation with its outcome.
func (a apiClient) perform(o operation) operation {
	method, path, content := http.MethodGet, configMapsPath+"/"+o.Key, object{}
	if o.Kind == write {
		method, content.Data = http.MethodPut, map[string]string{"value": o.State.Value}
		content.Metadata.Name, content.Metadata.ResourceVersion = o.Key, o.Expected.Version
		if o.Expected.Version == "" {
			// A restore can take the namespace away, too. If this request fails, the next one tells.
			var parent object
			parent.Metadata.Name = namespace
			a.send(http.MethodPost, o.Server, "/api/v1/namespaces", parent)
			method, path = http.MethodPost, configMapsPath
		}
	}
	code, answer := a.send(method, o.Server, path, content)
	// The same codes can be about something else, such as the namespace.
	isAboutKey := answer.Details.Name == o.Key
	switch {
	case o.Kind == read && code == http.StatusOK:
		o.Outcome, o.State = succeeded, state{answer.Data["value"], answer.Metadata.ResourceVersion}
	case o.Kind == read && code == http.StatusNotFound && isAboutKey:
		o.Outcome = succeeded
	case o.Kind == write && (code == http.StatusOK || code == http.StatusCreated):
		o.Outcome, o.State.Version = succeeded, answer.Metadata.ResourceVersion
	case o.Kind == write && (code == http.StatusConflict || code == http.StatusNotFound) && isAboutKey:
		o.Outcome = conflicted
	default:
		o.Outcome, o.Error = unknown, fmt.Sprintf("status %d: %s", code, answer.Message)
	}
	return o
}
