// Package controller is MetalLB's controller. The builder adds upstream's files (builder/src/components/overlay.rs).
package controller
