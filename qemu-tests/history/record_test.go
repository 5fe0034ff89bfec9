package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// fakeCluster keeps ConfigMaps. It loses its answer to every fifth write that has taken effect.
type fakeCluster struct {
	mutex    sync.Mutex
	objects  map[string]object
	revision int
}

func (c *fakeCluster) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	var sent, answer object
	json.NewDecoder(request.Body).Decode(&sent)
	name, code := cmp.Or(sent.Metadata.Name, path.Base(request.URL.Path)), http.StatusOK
	stored, exists := c.objects[name]
	switch {
	case !exists && request.Method != http.MethodPost:
		code, answer.Details.Name = http.StatusNotFound, name
	case request.Method == http.MethodGet:
		answer = stored
	case sent.Metadata.ResourceVersion != stored.Metadata.ResourceVersion:
		code, answer.Details.Name = http.StatusConflict, name
	default:
		c.revision++
		sent.Metadata.ResourceVersion = fmt.Sprint(c.revision)
		c.objects[name], answer = sent, sent
		if c.revision%5 == 0 {
			panic(http.ErrAbortHandler)
		}
	}
	response.WriteHeader(code)
	json.NewEncoder(response).Encode(answer)
}

// replyOnReady tells the recorder that the cluster has healed, as soon as the recorder prints something.
type replyOnReady struct{ input io.Writer }

func (r replyOnReady) Write(text []byte) (int, error) { return r.input.Write(text) }

// startServers returns a client for the servers, and the file that lists them.
func startServers(t *testing.T, handlers ...http.Handler) (apiClient, string) {
	var api apiClient
	servers, list := path.Join(t.TempDir(), "servers"), ""
	for _, handler := range handlers {
		server := httptest.NewTLSServer(handler)
		t.Cleanup(server.Close)
		api, list = apiClient{server.Client()}, list+server.Listener.Addr().String()+"\n"
	}
	if err := os.WriteFile(servers, []byte(list), 0o600); err != nil {
		t.Fatal(err)
	}
	return api, servers
}

func recordHistory(t *testing.T, handlers ...http.Handler) []operation {
	api, servers := startServers(t, handlers...)
	var log bytes.Buffer
	input, harness := io.Pipe()
	defer harness.Close()
	if err := newRecorder(api, servers, "story", &log).run(10*time.Millisecond, input, replyOnReady{harness}); err != nil {
		t.Fatal(err)
	}
	history, err := parseHistory(&log)
	if err != nil {
		t.Fatal(err)
	}
	return history
}

// checkKeys leaves out the count of successes, which depends on the load of the computer.
func checkKeys(history []operation) (err error) {
	for _, key := range []string{"story-a", "story-b", "story-c"} {
		operations := filter(history, func(o operation) bool { return o.Key == key })
		err = cmp.Or(err, checkKey(operations, rules{hasHealed: true, searchLimit: time.Minute}))
	}
	return err
}

func TestServersOfOneClusterPassDespiteLostAnswers(t *testing.T) {
	cluster := &fakeCluster{objects: map[string]object{}}
	history := recordHistory(t, cluster, cluster)
	if err := checkKeys(history); err != nil {
		t.Error(err)
	}
	if len(filter(history, func(o operation) bool { return o.Outcome == unknown })) == 0 {
		t.Errorf("no answer was lost: %s", summarize(history))
	}
}

func TestServersOfTwoClustersFail(t *testing.T) {
	history := recordHistory(t, &fakeCluster{objects: map[string]object{}}, &fakeCluster{objects: map[string]object{}})
	if err := checkKeys(history); err == nil || !strings.Contains(err.Error(), "not linearizable") {
		t.Errorf("found %v", err)
	}
}

func TestLastVisitWaitsForEachControlPlaneButNotForTheirAddress(t *testing.T) {
	cluster := &fakeCluster{objects: map[string]object{}}
	var requestCount, writeCount atomic.Int64
	late := http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if requestCount.Add(1) == 1 {
			response.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		if request.Method == http.MethodPut {
			writeCount.Add(1)
		}
		cluster.ServeHTTP(response, request)
	})
	api, servers := startServers(t, http.NotFoundHandler(), cluster, late)
	r := newRecorder(api, servers, "story", io.Discard)
	if err := r.visitServers(afterHealing, time.Millisecond, new(atomic.Bool)); err != nil || writeCount.Load() < 3 {
		t.Errorf("found %v after %d writes through the late server", err, writeCount.Load())
	}
}

func TestRecorderEndsWithItsInput(t *testing.T) {
	start := time.Now()
	err := newRecorder(apiClient{}, path.Join(t.TempDir(), "none"), "story", io.Discard).run(time.Millisecond, strings.NewReader(""), io.Discard)
	if err == nil || time.Since(start) >= visitTimeout {
		t.Errorf("found %v after %s", err, time.Since(start))
	}
}
