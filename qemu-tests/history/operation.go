package main

import (
	"encoding/json"
	"fmt"
	"io"
	"time"
)

// state is the content of a key. Its zero value means that the ConfigMap does not exist.
type state struct {
	// No two writes of a history have the same value.
	Value string `json:"value"`
	// The resourceVersion.
	Version string `json:"version,omitempty"`
}

func (s state) String() string {
	switch {
	case s == state{}:
		return "nothing"
	case s.Version == "":
		return s.Value
	}
	return fmt.Sprintf("%s (version %s)", s.Value, s.Version)
}

type kind string

const (
	read  kind = "read"
	write kind = "write"
)

type outcome string

const (
	succeeded outcome = "ok"
	// The key did not have the version that the write expected.
	conflicted outcome = "conflict"
	// The request has timed out or failed. Such a write may take effect at any later time, or never.
	unknown outcome = "unknown"
)

type phase string

const (
	beforeStory  phase = "before"
	duringStory  phase = "story"
	afterHealing phase = "healed"
)

// operation is one request with its answer, and one line of a history.
type operation struct {
	// Nanoseconds since 1970, by a clock that makes no steps.
	Call   int64  `json:"call"`
	Return int64  `json:"return"`
	Phase  phase  `json:"phase"`
	Server string `json:"server"`
	Key    string `json:"key"`
	Kind   kind   `json:"kind"`
	// The condition of a write.
	Expected state `json:"expected,omitzero"`
	// What was read or written.
	State   state   `json:"state,omitzero"`
	Outcome outcome `json:"outcome"`
	Error   string  `json:"error,omitempty"`

	// Where a person finds the operation: its line, and the first call of its history.
	line   int
	origin int64
}

func (o operation) String() string {
	action := fmt.Sprintf("read %s", o.State)
	if o.Kind == write {
		action = fmt.Sprintf("write %s over %s: %s", o.State, o.Expected, o.Outcome)
	}
	call, end := time.Duration(o.Call-o.origin).Seconds(), time.Duration(o.Return-o.origin).Seconds()
	return fmt.Sprintf("line %d, %.2f to %.2f s, at %s: %s", o.line, call, end, o.Server, action)
}

func parseHistory(input io.Reader) ([]operation, error) {
	var history []operation
	decoder := json.NewDecoder(input)
	decoder.DisallowUnknownFields()
	for {
		o := operation{line: len(history) + 1}
		if err := decoder.Decode(&o); err == io.EOF {
			return history, nil
		} else if err != nil {
			return nil, fmt.Errorf("line %d: %w", o.line, err)
		}
		history = append(history, o)
		history[o.line-1].origin = history[0].Call
	}
}

// filter returns the operations that accept selects, in a new slice.
func filter(operations []operation, accept func(operation) bool) []operation {
	var accepted []operation
	for _, o := range operations {
		if accept(o) {
			accepted = append(accepted, o)
		}
	}
	return accepted
}
