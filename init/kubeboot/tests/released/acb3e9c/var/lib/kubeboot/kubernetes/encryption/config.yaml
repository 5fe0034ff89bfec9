apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources:
  - secrets
  providers:
  - secretbox:
      keys:
      - name: key1
        secret: IUMJj+8Q1ALBa1U052wwxILoV9fuL64SmGX3pQeNJDk=
  - identity: {}
