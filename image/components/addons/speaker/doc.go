// Package speaker is MetalLB's speaker. The builder adds upstream's files (builder/src/components/overlay.rs).
package speaker
