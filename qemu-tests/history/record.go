package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Even a story that ends at once gets this many turns, so that its history can be judged.
	minTurns = 4 * minSuccesses
	// How long the servers of a whole cluster may take to accept a write of each key.
	visitTimeout = 2 * time.Minute
)

// recorder has one client for each server. A client reads a key, and then writes it unless another has done so.
type recorder struct {
	api         apiClient
	serversFile string
	keys        []string
	start       time.Time
	valueCount  atomic.Int64

	mutex    sync.Mutex
	history  *json.Encoder
	writeErr error
}

// client has at most one request under way, so a server that hangs does not hold up the others.
type client struct {
	isBusy atomic.Bool
	last   operation
}

func newRecorder(api apiClient, serversFile, prefix string, history io.Writer) *recorder {
	keys := []string{prefix + "-a", prefix + "-b", prefix + "-c"}
	return &recorder{api: api, serversFile: serversFile, keys: keys, start: time.Now(), history: json.NewEncoder(history)}
}

// run records until input has a line or ends. The clients together send one request in each interval.
func (r *recorder) run(interval time.Duration, input io.Reader, output io.Writer) error {
	var hasHealed, isClosed atomic.Bool
	go func() {
		for lines := bufio.NewScanner(input); lines.Scan(); {
			hasHealed.Store(true)
		}
		isClosed.Store(true)
	}()
	if err := r.visitServers(beforeStory, interval, &isClosed); err != nil {
		return err
	}
	fmt.Fprintln(output, "ready")
	clients, requests := map[string]*client{}, sync.WaitGroup{}
	for turn := 0; !isClosed.Load() && (!hasHealed.Load() || turn < minTurns); turn++ {
		time.Sleep(interval)
		idle := slices.DeleteFunc(r.listServers(), func(s string) bool { return clients[s] != nil && clients[s].isBusy.Load() })
		if len(idle) == 0 {
			continue
		}
		server := idle[rand.IntN(len(idle))]
		if clients[server] == nil {
			clients[server] = &client{}
		}
		c := clients[server]
		c.isBusy.Store(true)
		requests.Go(func() {
			defer c.isBusy.Store(false)
			if c.last.Kind == read && c.last.Outcome == succeeded {
				c.last = r.overwrite(c.last)
			} else {
				c.last = r.read(duringStory, server, r.keys[rand.IntN(len(r.keys))])
			}
		})
	}
	requests.Wait()
	if hasHealed.Load() {
		return errors.Join(r.visitServers(afterHealing, interval, &isClosed), r.writeErr)
	}
	return r.writeErr
}

// visitServers reads and writes each key through one server after the other, which shows whether they have the same
// data. It repeats that until it has worked with one server, and after the healing with every control plane. The first
// server is their shared address, which an admin may have switched off.
func (r *recorder) visitServers(phase phase, pause time.Duration, isClosed *atomic.Bool) error {
	isVisited, lastErr := map[string]bool{}, errors.New("no server is listed in "+r.serversFile)
	for start := time.Now(); time.Since(start) < visitTimeout && !isClosed.Load(); time.Sleep(4 * pause) {
		lacksControlPlane := false
		for i, server := range r.listServers() {
			if isVisited[server] {
				continue
			}
			if err := r.visitServer(phase, server); err == nil {
				isVisited[server] = true
			} else {
				lastErr, lacksControlPlane = err, lacksControlPlane || i > 0
			}
		}
		if len(isVisited) > 0 && (phase != afterHealing || !lacksControlPlane) {
			return nil
		}
	}
	return fmt.Errorf("only %d servers have accepted a write of each key. Last failure: %w", len(isVisited), lastErr)
}

func (r *recorder) visitServer(phase phase, server string) error {
	for _, key := range r.keys {
		o := r.read(phase, server, key)
		if o.Outcome == succeeded {
			o = r.overwrite(o)
		}
		if o.Outcome != succeeded {
			return fmt.Errorf("%s of %s at %s: %s %s", o.Kind, key, server, o.Outcome, o.Error)
		}
	}
	return nil
}

func (r *recorder) listServers() []string {
	// Without the file nothing is sent, which fails the history.
	text, _ := os.ReadFile(r.serversFile)
	return strings.Fields(string(text))
}

func (r *recorder) read(phase phase, server, key string) operation {
	return r.record(operation{Phase: phase, Server: server, Key: key, Kind: read})
}

// overwrite writes a new value, on the condition that the key is still as a read has seen it.
func (r *recorder) overwrite(seen operation) operation {
	next := state{Value: fmt.Sprint("v", r.valueCount.Add(1))}
	return r.record(operation{Phase: seen.Phase, Server: seen.Server, Key: seen.Key, Kind: write, Expected: seen.State, State: next})
}

func (r *recorder) record(o operation) operation {
	readClock := func() int64 { return r.start.UnixNano() + time.Since(r.start).Nanoseconds() }
	o.Call = readClock()
	o = r.api.perform(o)
	o.Return = readClock()
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err := r.history.Encode(o); err != nil {
		r.writeErr = fmt.Errorf("the history is incomplete: %w", err)
	}
	return o
}
