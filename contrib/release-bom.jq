# SPDX-License-Identifier: Apache-2.0
# Writes a release's bill of materials as CycloneDX 1.5. The input, from build-release, has the
# control record of each package, the binary tarball's list of libraries, and dpkg's records
# of the Debian packages in each image.

def fields: [split("\n")[] | capture("^(?<key>[A-Za-z-]+): (?<value>.*)")] | from_entries;

def hashes: [{alg: "SHA-256", content: .sha256}];

# Debian's security advisories name source packages, so the components are those.
def debian_source:
  "pkg:deb/debian/\(.name | @uri)@\(.version | @uri)?arch=source&distro=debian-\($debian)" as $purl
  | {type: "library", "bom-ref": $purl, name, version, purl: $purl, supplier: {name: "Debian"}};

# dpkg omits the source's name and version where they are those of the binary package.
def source_of_record:
  . as $record
  | .Source // .Package
  | capture("(?<name>\\S+)( \\((?<version>.*)\\))?")
  | .version //= $record.Version
  | debian_source;

def package:
  (.package | fields) as $control
  | {
      component: {
        type: "application",
        "bom-ref": $control.Package,
        name: $control.Package,
        version: $control.Version,
        description: $control.Description,
        hashes: hashes,
        properties: [{name: "keymoot:depends", value: $control.Depends}]
      },
      libraries: [
        $control["Static-Built-Using"] // ""
        | capture("(?<name>[^ ,]+) \\(= (?<version>[^)]+)\\)"; "g")
        | debian_source + {description: "Linked statically into \($control.Package)"}
      ]
    };

def tarball:
  {
    component: {
      type: "application",
      "bom-ref": "tarball",
      name: .tarball,
      version: $version,
      hashes: hashes
    },
    libraries: [
      .versions | split("\n")[] | capture("^[^# ]+ (?<name>[^=]+)=(?<version>.+)") | debian_source
    ]
  };

def image:
  {
    component: {
      type: "container",
      "bom-ref": "image/\(.image)",
      name: .image,
      version: $version,
      hashes: hashes
    },
    packages,
    libraries: [.status | split("\n\n")[] | select(. != "") | fields | source_of_record]
  };

map(if .image then image elif .tarball then tarball else package end)
| {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {
      timestamp: ($time | todate),
      component: {
        type: "application",
        "bom-ref": "keymoot",
        name: "keymoot",
        version: $version,
        licenses: [{license: {id: "Apache-2.0"}}],
        properties: [{name: "keymoot:commit", value: $commit}]
      }
    },
    components: (map(.component) + (map(.libraries[]) | group_by(.purl) | map(add))),
    dependencies: (
      [{ref: "keymoot", dependsOn: map(.component["bom-ref"])}]
      + map({ref: .component["bom-ref"], dependsOn: (.packages + [.libraries[].purl] | unique)})
    )
  }
