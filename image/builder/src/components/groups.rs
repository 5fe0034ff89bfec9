//! The table of components.

use std::path::{Path, PathBuf};

/// The directory of a release that a program is installed in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallDirectory {
    /// `bin/`
    Bin,
    /// `cni/bin/`
    CniBin,
}

impl InstallDirectory {
    /// The directory's path in the release.
    #[must_use]
    pub fn path(self) -> &'static str {
        match self {
            Self::Bin => "bin",
            Self::CniBin => "cni/bin",
        }
    }
}

/// A binary and the names it is called by.
#[derive(Debug)]
pub struct Program {
    /// The file name. If it ends in `.test`, the binary contains the package's tests.
    pub name: &'static str,
    /// The Go package. It may belong to another module than the group's.
    pub package: &'static str,
    /// Hard links to the binary: the other names of a multi-call binary.
    pub links: &'static [&'static str],
    /// Where it is installed.
    pub directory: InstallDirectory,
}

impl Program {
    /// Returns the path of each file that this program has in a release, with the source file in `folder`. `official`
    /// is the folder of official binaries. They replace the links of a multi-call binary, whose own name is then left
    /// out.
    pub fn installed_files(&self, folder: &Path, official: Option<&Path>) -> Vec<(String, PathBuf)> {
        let is_official = official == Some(folder);
        let names = std::iter::once(self.name).chain(self.links.iter().copied());
        names
            .filter(|name| !(is_official && *name == "kube"))
            .map(|name| {
                (format!("{}/{name}", self.directory.path()), folder.join(if is_official { name } else { self.name }))
            })
            .collect()
    }
}

/// Programs whose versions one go.mod pins.
#[derive(Debug)]
pub struct ComponentGroup {
    /// The name of the group, of its directory below `image/components/`, and of its entry in a release's manifest.
    pub name: &'static str,
    /// The Go module whose version is the group's version.
    pub module: &'static str,
    /// The programs to build.
    pub programs: &'static [Program],
    /// Go build tags.
    pub tags: &'static [&'static str],
    /// For groups that contain C code: the packages that the build machine needs. Their programs are linked statically,
    /// except NVIDIA's.
    pub cgo_packages: Option<&'static [&'static str]>,
    /// The variable that the linker sets to the version with a leading `v`. None if the sources contain the version.
    pub version_variable: Option<&'static str>,
    /// A program of the group and the arguments with which it prints the group's version.
    pub version_command: (&'static str, &'static [&'static str]),
}

/// The end of the name of a group that shares another one's directory. Official binaries may replace either by itself.
pub(super) const SECONDARY: &str = "-secondary";

const fn define_program(name: &'static str, package: &'static str, links: &'static [&'static str]) -> Program {
    Program { name, package, links, directory: InstallDirectory::Bin }
}

const fn define_cni_plugin(name: &'static str, package: &'static str) -> Program {
    Program { name, package, links: &[], directory: InstallDirectory::CniBin }
}

/// Kubernetes' six programs as separate binaries, as upstream publishes them, but without symbols, like our own. Not
/// part of [`COMPONENT_GROUPS`]: tests build them as a substitute for official binaries.
pub(super) const SEPARATE_KUBERNETES: ComponentGroup = ComponentGroup {
    name: "kube",
    module: "k8s.io/kubernetes",
    programs: &[
        define_program("kube-apiserver", "k8s.io/kubernetes/cmd/kube-apiserver", &[]),
        define_program("kube-controller-manager", "k8s.io/kubernetes/cmd/kube-controller-manager", &[]),
        define_program("kube-proxy", "k8s.io/kubernetes/cmd/kube-proxy", &[]),
        define_program("kube-scheduler", "k8s.io/kubernetes/cmd/kube-scheduler", &[]),
        define_program("kubectl", "k8s.io/kubernetes/cmd/kubectl", &[]),
        define_program("kubelet", "k8s.io/kubernetes/cmd/kubelet", &[]),
    ],
    tags: &["selinux", "notest", "grpcnotrace"],
    cgo_packages: None,
    version_variable: None,
    version_command: ("kubelet", &["--version"]),
};

/// Upstream's conformance tests, their runner, and the programs in their container images. Not part of
/// [`COMPONENT_GROUPS`], because releases don't contain them.
pub(super) const CONFORMANCE_TESTS: ComponentGroup = ComponentGroup {
    name: "e2e",
    module: "k8s.io/kubernetes",
    programs: &[
        define_program("e2e.test", "k8s.io/kubernetes/test/e2e", &[]),
        define_program("ginkgo", "github.com/onsi/ginkgo/v2/ginkgo", &[]),
        define_program("agnhost", "k8s.io/kubernetes/test/images/agnhost", &[]),
        define_program("nnp", "k8s.io/kubernetes/test/images/nonewprivs", &[]),
        define_program("sample-apiserver", "k8s.io/sample-apiserver", &[]),
    ],
    // The same tags as for the release's Kubernetes, so that Go compiles most packages only once.
    tags: &["selinux", "notest", "grpcnotrace"],
    cgo_packages: None,
    version_variable: None,
    version_command: ("e2e.test", &["--version"]),
};

/// What the benchmark compares kubeboot with. No release has it.
pub(super) const KUBEADM: ComponentGroup = ComponentGroup {
    name: "kubeadm",
    programs: &[define_program("kubeadm", "k8s.io/kubernetes/cmd/kubeadm", &[])],
    version_command: ("kubeadm", &["version"]),
    ..CONFORMANCE_TESTS
};

/// AWS's own mock of its metadata service. No release has it.
pub(super) const EC2_METADATA_MOCK: ComponentGroup = ComponentGroup {
    name: "ec2-metadata-mock",
    module: "github.com/aws/amazon-ec2-metadata-mock",
    programs: &[define_program(
        "ec2-metadata-mock",
        "github.com/aws/amazon-ec2-metadata-mock/cmd/ec2-metadata-mock",
        &[],
    )],
    tags: &[],
    cgo_packages: None,
    version_variable: None,
    version_command: ("ec2-metadata-mock", &["--version"]),
};

/// What gives containers NVIDIA's cards. No release has it, only an image with `--nvidia`.
pub(super) const NVIDIA_TOOLKIT: ComponentGroup = ComponentGroup {
    name: "nvidia",
    module: "github.com/NVIDIA/nvidia-container-toolkit",
    programs: &[
        define_program("nvidia-cdi-hook", "github.com/NVIDIA/nvidia-container-toolkit/cmd/nvidia-cdi-hook", &[]),
        define_program(
            "nvidia-container-runtime",
            "github.com/NVIDIA/nvidia-container-toolkit/cmd/nvidia-container-runtime",
            &[],
        ),
        define_program("nvidia-ctk", "github.com/NVIDIA/nvidia-container-toolkit/cmd/nvidia-ctk", &[]),
    ],
    tags: &[],
    cgo_packages: Some(&["gcc", "libc6-dev"]),
    version_variable: Some("github.com/NVIDIA/nvidia-container-toolkit/internal/info.version"),
    version_command: ("nvidia-ctk", &["--version"]),
};

/// Every group. The one that takes longest to build comes first.
pub const COMPONENT_GROUPS: &[ComponentGroup] = &[
    ComponentGroup {
        name: "kube",
        module: "k8s.io/kubernetes",
        programs: &[define_program(
            "kube",
            ".",
            &["kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler", "kubectl", "kubelet"],
        )],
        tags: &["selinux", "notest", "grpcnotrace"],
        cgo_packages: None,
        version_variable: None, // several, in build.rs
        version_command: ("kube", &["kubelet", "--version"]),
    },
    ComponentGroup {
        name: "addons",
        module: "k8s.io/client-go",
        programs: &[define_program("addons", ".", &model::kubernetes::addons::PROGRAMS)],
        tags: &["grpcnotrace"],
        cgo_packages: None,
        version_variable: Some("main.version"),
        version_command: ("addons", &["--version"]),
    },
    ComponentGroup {
        name: "etcd",
        module: "go.etcd.io/etcd/server/v3",
        programs: &[define_program("etcd", ".", &["etcdctl", "etcdutl"])],
        tags: &["grpcnotrace"],
        cgo_packages: None,
        version_variable: None,
        version_command: ("etcd", &["--version"]),
    },
    ComponentGroup {
        name: "containerd",
        module: "github.com/containerd/containerd/v2",
        programs: &[define_program("containerd", ".", &["ctr"])],
        tags: &["grpcnotrace", "urfave_cli_no_docs", "netgo", "osusergo"],
        cgo_packages: None,
        version_variable: Some("github.com/containerd/containerd/v2/version.Version"),
        version_command: ("containerd", &["--version"]),
    },
    ComponentGroup {
        name: "shim",
        module: "github.com/containerd/containerd/v2",
        programs: &[define_program(
            "containerd-shim-runc-v2",
            "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2",
            &[],
        )],
        tags: &["grpcnotrace", "no_grpc"],
        cgo_packages: None,
        version_variable: Some("github.com/containerd/containerd/v2/version.Version"),
        version_command: ("containerd-shim-runc-v2", &["-v"]),
    },
    ComponentGroup {
        name: "runc",
        module: "github.com/opencontainers/runc",
        programs: &[define_program("runc", "github.com/opencontainers/runc", &[])],
        tags: &["seccomp", "urfave_cli_no_docs", "netgo", "osusergo"],
        cgo_packages: Some(&["gcc", "libc6-dev", "libseccomp-dev", "pkg-config"]),
        version_variable: None,
        version_command: ("runc", &["--version"]),
    },
    ComponentGroup {
        name: "cni",
        module: "github.com/containernetworking/plugins",
        programs: &[
            define_cni_plugin("bridge", "github.com/containernetworking/plugins/plugins/main/bridge"),
            define_cni_plugin("host-local", "github.com/containernetworking/plugins/plugins/ipam/host-local"),
            define_cni_plugin("loopback", "github.com/containernetworking/plugins/plugins/main/loopback"),
            define_cni_plugin("portmap", "github.com/containernetworking/plugins/plugins/meta/portmap"),
        ],
        tags: &[],
        cgo_packages: None,
        version_variable: Some("github.com/containernetworking/plugins/pkg/utils/buildversion.BuildVersion"),
        version_command: ("bridge", &[]),
    },
    // For the further networks of a pod, by Multus.
    ComponentGroup {
        name: "cni-secondary",
        module: "github.com/containernetworking/plugins",
        programs: &[
            define_cni_plugin("ipvlan", "github.com/containernetworking/plugins/plugins/main/ipvlan"),
            define_cni_plugin("macvlan", "github.com/containernetworking/plugins/plugins/main/macvlan"),
            define_cni_plugin("static", "github.com/containernetworking/plugins/plugins/ipam/static"),
            define_cni_plugin("tuning", "github.com/containernetworking/plugins/plugins/meta/tuning"),
        ],
        tags: &[],
        cgo_packages: None,
        version_variable: Some("github.com/containernetworking/plugins/pkg/utils/buildversion.BuildVersion"),
        version_command: ("macvlan", &[]),
    },
    ComponentGroup {
        name: "coredns",
        module: "github.com/coredns/coredns",
        programs: &[define_program("coredns", ".", &[])],
        tags: &["grpcnotrace"],
        cgo_packages: None,
        version_variable: Some("github.com/coredns/coredns/coremain.gitTag"),
        version_command: ("coredns", &["-version"]),
    },
    ComponentGroup {
        name: "flannel",
        module: "github.com/flannel-io/flannel",
        programs: &[define_program("flanneld", ".", &[])],
        tags: &["grpcnotrace"],
        cgo_packages: None,
        version_variable: Some("github.com/flannel-io/flannel/pkg/version.Version"),
        version_command: ("flanneld", &["--version"]),
    },
    ComponentGroup {
        name: "age",
        module: "filippo.io/age",
        programs: &[define_program("age", "filippo.io/age/cmd/age", &[])],
        tags: &[],
        cgo_packages: None,
        version_variable: Some("main.Version"),
        version_command: ("age", &["--version"]),
    },
];
