package main

import (
	"context"
	"errors"

	"github.com/spf13/pflag"
	"k8s.io/component-base/logs"
	"k8s.io/kube-openapi/pkg/common"
	"k8s.io/kube-openapi/pkg/util"
	"k8s.io/kube-openapi/pkg/validation/spec"
	"sigs.k8s.io/metrics-server/cmd/metrics-server/app/options"
)

// runMetricsServer is metrics-server with its own flags.
func runMetricsServer(ctx context.Context) error {
	logs.InitLogs()
	settings := options.NewOptions()
	for _, flags := range settings.Flags().FlagSets {
		pflag.CommandLine.AddFlagSet(flags)
	}
	pflag.Parse()
	if err := errors.Join(settings.Validate()...); err != nil {
		return err
	}
	config, err := settings.ServerConfig()
	if err != nil {
		return err
	}
	v2, v3 := config.Apiserver.OpenAPIConfig, config.Apiserver.OpenAPIV3Config
	v2.GetDefinitions = useModelNames(v2.GetDefinitions)
	v3.GetDefinitions, v3.Definitions = v2.GetDefinitions, nil
	server, err := config.Complete()
	if err != nil {
		return err
	}
	return server.RunUntil(ctx.Done())
}

// useModelNames renames OpenAPI definitions. metrics-server 0.8 names them by Go package, and Kubernetes' libraries
// look them up by model name since 1.35.
func useModelNames(byPackage common.GetOpenAPIDefinitions) common.GetOpenAPIDefinitions {
	return func(refer common.ReferenceCallback) map[string]common.OpenAPIDefinition {
		renamed := map[string]common.OpenAPIDefinition{}
		for name, definition := range byPackage(func(name string) spec.Ref { return refer(util.ToRESTFriendlyName(name)) }) {
			for index, dependency := range definition.Dependencies {
				definition.Dependencies[index] = util.ToRESTFriendlyName(dependency)
			}
			renamed[util.ToRESTFriendlyName(name)] = definition
		}
		return renamed
	}
}
