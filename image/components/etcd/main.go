// Command etcd is the etcd server, and etcdctl or etcdutl when it is called by these names (hard links). They share
// most of their code, so one binary is half as large as three.
package main

import (
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/etcdctl/v3/ctlv3"
	"go.etcd.io/etcd/etcdutl/v3/etcdutl"
	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	switch filepath.Base(os.Args[0]) {
	case "etcdctl":
		ctlv3.MustStart()
	case "etcdutl":
		runEtcdutl()
	default:
		etcdmain.Main(os.Args)
	}
}

// runEtcdutl offers the commands for snapshots. Upstream defines the root command in a main package, which can't be
// imported.
func runEtcdutl() {
	command := &cobra.Command{Use: "etcdutl", Short: "Examines and restores snapshots of etcd"}
	command.PersistentFlags().StringVarP(&etcdutl.OutputFormat, "write-out", "w", "simple", "output format")
	command.AddCommand(etcdutl.NewSnapshotCommand(), etcdutl.NewVersionCommand())
	if command.Execute() != nil {
		os.Exit(1)
	}
}
