# SPDX-License-Identifier: Apache-2.0
apiVersion: v2
name: keymoot
description: Three keymoot key servers, each in a zone of its own
version: 0.1.0
